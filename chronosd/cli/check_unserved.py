"""``chronosd check --stored``: counts the work in the queues that the configuration does not serve.

Such work is an error if a reload with this file would leave it without a daemon.
"""

import socket
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from chronosd.broker.admin import stored_work
from chronosd.broker.admin.daemons import Daemon, read_serving
from chronosd.broker.commands import Operation, send_each
from chronosd.broker.connection.sync_runner import SyncRunner
from chronosd.broker.keys import Namespace
from chronosd.config.schema import Config
from chronosd.errors import ChronosError
from chronosd.ipc.control_client import ControlClient
from chronosd.wording import counted

_ANSWER_S = 5.0


@dataclass(frozen=True, slots=True)
class UnservedQueue:
    """A queue with unfinished work that the configuration does not serve."""

    queue: str
    tasks: int | None
    """The number of unfinished tasks; None if this Redis user or server cannot count them."""
    schedules: int = 0
    is_error: bool = False
    """Whether only this file's running daemons serve the queue."""

    def __str__(self) -> str:
        return f"{self.queue} ({self._work})"

    @property
    def error(self) -> str:
        """The message for a queue that would be left without a daemon."""
        return (
            f"queue {self.queue!r} has {self._work}, and only this file's running daemon serves it;"
            " keep the queue in the file until it is empty"
        )

    @property
    def _work(self) -> str:
        if self.tasks is None:
            return "tasks that could not be counted"
        counts = {"unfinished task": self.tasks, "stored schedule": self.schedules}
        return " and ".join(counted(count, noun) for noun, count in counts.items() if count)


def unserved_queues(
    config: Config, runner: SyncRunner, namespace: Namespace, names: Sequence[str]
) -> list[UnservedQueue]:
    """Returns the queues among ``names`` that have unfinished work, the largest first. Raises BrokerError."""
    if not (found := runner.drive(_count(namespace, names))):
        return []
    daemons = runner.drive(read_serving(namespace))
    ours = _daemons_of(config, daemons)
    abandoned = {queue for daemon in ours for queue in daemon.queues}
    abandoned -= {queue for daemon in daemons if daemon not in ours for queue in daemon.queues}
    found.sort(key=lambda queue: -(queue.tasks or 0))
    return [replace(queue, is_error=queue.queue in abandoned) for queue in found]


def _count(namespace: Namespace, names: Sequence[str]) -> Operation[list[UnservedQueue]]:
    places = stored_work.UNFINISHED
    reads = [stored_work.count(namespace.queue(name), place) for name in names for place in places]
    replies = iter((yield from send_each(reads)))
    found = []
    for name in names:
        # Another program's queue may be closed to this user, or on a node that is down.
        counts = {place: count for place in places if isinstance(count := next(replies), int)}
        if len(counts) < len(places):
            found.append(UnservedQueue(name, None))
        elif any(counts.values()):
            schedules = counts.pop("timetable")
            found.append(UnservedQueue(name, sum(counts.values()), schedules))
    return found


def _daemons_of(config: Config, daemons: Collection[Daemon]) -> list[Daemon]:
    """Returns this file's daemons on this host, and those on any host with the same path and queues."""
    names = set()
    for client in ControlClient.find(str(config.path)).each_daemon():  # as `reload` finds them
        with suppress(ChronosError):
            names.add(client.demand("status", timeout_s=_ANSWER_S)["name"])
    here, path = socket.gethostname(), config.path.resolve()
    local = [
        daemon
        for daemon in daemons
        if daemon.name in names or (daemon.host == here and _is_release_of(path, Path(daemon.config)))
    ]
    setups = {(daemon.config, frozenset(daemon.queues)) for daemon in local}
    return [daemon for daemon in daemons if (daemon.config, frozenset(daemon.queues)) in setups]


def _is_release_of(path: Path, published: Path) -> bool:
    """Whether a file is a daemon's, or its copy in a release beside the one that a link leads to."""
    running = published.resolve()
    for release, linked in zip(path.parents, running.parents, strict=False):
        if release != linked and release.parent == linked.parent:
            with suppress(OSError):
                # after `cd current`, the daemon's path lacks the link, which is then beside `releases`
                entries = (*published.parents, *linked.parent.parent.iterdir())
                is_linked = any(entry.is_symlink() and entry.resolve() == linked for entry in entries)
                return is_linked and path.relative_to(release) == running.relative_to(linked)
    return path == running
