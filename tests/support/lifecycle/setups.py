"""The ways in which the probe is started."""

from dataclasses import dataclass

MAX_TASKS = 40
"""The ``--max-tasks-per-child``. Only the event ``max_tasks`` makes a process reach it."""
MAX_MEMORY_KIB = 200 * 1024


@dataclass(frozen=True, slots=True)
class Node:
    """One ``celery worker``. It serves the queue that is named after its pool."""

    pool: str
    size: int = 1
    has_beat: bool = False
    is_bare: bool = False
    """Whether the application sets ``worker_pool``, and chronos.yaml has only its required keys."""

    @property
    def arguments(self) -> list[str]:
        limits = [f"--max-tasks-per-child={MAX_TASKS}", f"--max-memory-per-child={MAX_MEMORY_KIB}"]
        return [
            *("worker", "-P", self.pool, "-c", str(self.size), "-Q", self.pool, "-n", f"{self.pool}@%h"),
            *("--without-mingle", "--without-gossip"),
            *([] if self.is_bare else ["-l", "info", *limits]),
            *(["-B"] if self.has_beat else []),
        ]


@dataclass(frozen=True, slots=True)
class Setup:
    nodes: tuple[Node, ...]
    acks_late: bool = False
    sets_up_logging: bool = False
    """Whether the probe receives ``setup_logging``. Only one setup does, as that suppresses two signals."""
    has_greenlets: bool = True
    """False adds ``greenlets: false``, with which the daemon runs threads."""

    @property
    def pool(self) -> str:
        """The Celery pool, and so the queue, of the events' victim task."""
        return self.nodes[0].pool

    @property
    def slots(self) -> list[str]:
        """The queue of each slot, with one item for each task that can run at the same time."""
        return [node.pool for node in self.nodes for _ in range(node.size)]


SETUPS = {
    "prefork": Setup((Node("prefork"),)),
    "prefork-2": Setup((Node("prefork", 2),), sets_up_logging=True),
    "prefork-beat": Setup((Node("prefork", has_beat=True),)),
    "prefork-late": Setup((Node("prefork"),), acks_late=True),
    "prefork-and-solo": Setup((Node("prefork"), Node("solo"))),
    "solo": Setup((Node("solo"),)),
    "solo-beat": Setup((Node("solo", has_beat=True),)),
    "solo-late": Setup((Node("solo"),), acks_late=True),
    "threads": Setup((Node("threads", 2),)),
    "gevent": Setup((Node("gevent", 2),)),
    "gevent-in-threads": Setup((Node("gevent", 2),), has_greenlets=False),
    "prefork-bare": Setup((Node("prefork", 2, is_bare=True),)),
    "solo-bare": Setup((Node("solo", is_bare=True),)),
    "threads-bare": Setup((Node("threads", 2, is_bare=True),)),
    "gevent-bare": Setup((Node("gevent", 2, is_bare=True),)),
}
