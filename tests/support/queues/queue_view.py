"""Reads one queue in Redis, so that a test can check what a daemon has left there."""

from collections.abc import Iterable

import redis as redis_py

from chronosd.broker.keys import GROUP, Namespace
from chronosd.task import State
from tests.support.waiting import LONG_S, wait_until

SETS = (State.SCHEDULED, State.RETRY, State.ARCHIVED, State.COMPLETED)


class QueueView:
    """Reads a queue with a plain Redis client, and not through the code under test."""

    def __init__(self, client: redis_py.Redis, namespace: str, name: str = "default") -> None:
        self.redis = client
        self.keys = Namespace(namespace).queue(name)

    def entries(self) -> int:
        """Returns the number of stream entries, both waiting and delivered."""
        return int(self.redis.xlen(self.keys.stream))

    def pending(self) -> int:
        """Entries delivered and not acknowledged, whoever owns them."""
        return int(self.redis.xpending(self.keys.stream, GROUP)["pending"])

    def owners(self) -> dict[str, int]:
        """Returns the number of unacknowledged entries of each consumer, keyed by the consumer's name."""
        consumers = self.redis.xinfo_consumers(self.keys.stream, GROUP)
        return {consumer["name"].decode(): int(consumer["pending"]) for consumer in consumers}

    def size(self, state: State) -> int:
        """How many tasks the set of a state holds."""
        return int(self.redis.zcard(self.keys.set_of(state)))

    def ids(self, state: State) -> set[str]:
        """The ids in the set of a state."""
        return {task_id.decode() for task_id in self.redis.zrange(self.keys.set_of(state), 0, -1)}

    def bodies(self) -> set[str]:
        """The ids of all tasks that have a hash, wherever they are."""
        prefix = self.keys.task_prefix
        found = self.redis.scan_iter(match=prefix + "*", count=10_000)
        return {key.decode().removeprefix(prefix) for key in found}

    def field(self, task_id: str, name: str) -> bytes | None:
        """One field of a task's hash."""
        value: bytes | None = self.redis.hget(self.keys.task(task_id), name)
        return value

    def wait_marked(self, task_ids: Iterable[str]) -> None:
        """Waits until the tasks have running marks, which their worker writes one cycle after their start.

        Only then does another host charge them for a lost lease.
        """
        waited = list(task_ids)
        wait_until(
            lambda: all(self.field(task_id, "run") for task_id in waited), what="the marks of the runs"
        )

    def unfinished(self) -> int:
        """Returns the number of tasks that are pending, active, scheduled or awaiting a retry."""
        pipeline = self.redis.pipeline(transaction=False)
        pipeline.xlen(self.keys.stream).zcard(self.keys.scheduled).zcard(self.keys.retry)
        return sum(pipeline.execute())

    def places(self, task_ids: Iterable[str]) -> dict[str, list[str]]:
        """Returns the names of each task's locations, such as "stream" or "retry", keyed by task id.

        Invariant 1 allows one location, or none after the task has been deleted.
        """
        found: dict[str, list[str]] = {task_id: [] for task_id in task_ids}
        for _, fields in self.redis.xrange(self.keys.stream):
            found.setdefault(fields[b"task_id"].decode(), []).append("stream")
        for state in SETS:
            for task_id in self.ids(state):
                found.setdefault(task_id, []).append(state.name.lower())
        return found

    def wait_finished(self, *, timeout_s: float = LONG_S, what: str = "") -> None:
        """Waits until no task has anything left to do."""
        wait_until(lambda: self.unfinished() == 0, timeout_s=timeout_s, what=f"an empty queue {what}")
