"""The supervisor's periodic commands: they forward due tasks, renew leases and delete old tasks."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from chronosd.broker.commands import BATCH, Command, call, redis_command, text
from chronosd.broker.keys import GROUP, QueueKeys
from chronosd.task import State

LOCK_INTERVALS: Final = 6
"""A running task's unique lock lasts at least this many heartbeats; by default as long as chronos-go's."""

SETS_PER_BATCH: Final = 10
"""The maximum number of backlogged sets in one batch: each script call should move many tasks."""


@dataclass(frozen=True, slots=True)
class Forwarded:
    """The result of one call of ``forward.lua``."""

    moved: int
    dropped: int
    """Ids in the set whose message had been deleted."""
    next_due_s: float | None
    """Seconds until the next task is due; 0 if more are due now; None if the set is empty."""
    is_indexed: bool = False
    """The queue has an index, which the supervisor has to maintain."""
    due_jobs: tuple[str, ...] = ()
    """The queue's due maintenance jobs: ``due``, ``failed`` and ``unreported`` if those keys exist, and
    ``workflows`` if a check is due."""


def forward(queue: QueueKeys, state: State, limit: int = BATCH) -> Command[Forwarded]:
    """Moves up to ``limit`` due tasks from a sorted set (SCHEDULED or RETRY) to the stream (``XADD``)."""

    def parse(reply: Any) -> Forwarded:
        moved, dropped, wait_ms, index_keys, due_jobs = reply
        wait_s = int(wait_ms) / 1000 if wait_ms else None
        return Forwarded(moved, dropped, wait_s, index_keys > 0, tuple(map(text, due_jobs)))

    keys = (queue.stream, queue.set_of(state), *_reported_keys(queue))
    return call("forward", keys, [queue.task_prefix, limit], parse)


def needs_forward(queue: QueueKeys) -> Command[bool]:
    """False if `forward` would have nothing to move or report, for either set. Cheaper than the script."""
    return redis_command("EXISTS", queue.scheduled, queue.retry, *_reported_keys(queue), parse=bool)


def _reported_keys(queue: QueueKeys) -> tuple[str, ...]:
    index = (queue.flow, queue.waiting, queue.overrides)
    return (*index, queue.due, queue.failed, queue.workflows, queue.unreported)


def renew_leases(
    queue: QueueKeys, consumer: str, entries: Sequence[str], *, lock_s: float = 0.0
) -> Command[list[str]]:
    """Renews the leases of up to 500 entries; returns the entries that the consumer no longer owns.

    A lease is the entry's idle time in the pending entries list, which ``XCLAIM ... JUSTID`` resets. With
    ``lock_s``, the tasks' unique locks last at least that long from now; an expired lock is acquired again,
    unless another task holds it.
    """
    args = [GROUP, consumer, queue.task_prefix, round(lock_s * 1000), *entries]
    return call("renew_leases", (queue.stream,), args, lambda reply: [text(e) for e in reply])


def set_run_field(queue: QueueKeys, entry: str, task_id: str, field: str, value: bytes) -> Command[bool]:
    """Sets a field of a running task's hash; False if the run that has ``entry`` no longer owns the task."""
    args = [queue.task(task_id), entry, field, value]
    return call("set_run_field", (queue.stream,), args, lambda reply: reply == 1)


def claim_for(queue: QueueKeys, consumer: str, entries: Sequence[str]) -> Command[None]:
    """Makes entries pending for ``consumer`` again, after a recovery has claimed them from a live worker."""
    words = ("XCLAIM", queue.stream, GROUP, consumer, 0, *entries, "JUSTID")
    return redis_command(*words, parse=lambda _: None)


def drop_consumer(queue: QueueKeys, consumer: str) -> Command[str]:
    """Deletes a dead consumer if nothing is pending for it: ``deleted``, ``busy`` or ``absent``."""
    return call("drop_consumer", (queue.stream,), [GROUP, consumer], text)


@dataclass(frozen=True, slots=True)
class Trimmed:
    """The numbers of tasks that one call of ``trim.lua`` deleted."""

    aged: int
    over: int
    """Deleted early, because the set exceeded ``keep``."""
    aged_members: tuple[str, ...] = ()
    """Old dead letters, kept because they may be group members: see ``admin.actions.trim_members``."""
    over_members: tuple[str, ...] = ()
    """Like ``aged_members``, for dead letters beyond ``keep``."""
    is_partial: bool = False
    """The sample had too few old tasks; another call finds more."""


def count_trimmable(queue: QueueKeys, state: State, age_s: float | None, keep: int) -> Command[int]:
    """How many archived or completed tasks :func:`trim` would delete in all."""
    age: Any = "" if age_s is None else round(age_s * 1000)
    return call("count_trimmable", (queue.set_of(state),), [age, keep], int)


def trim(
    queue: QueueKeys, state: State, age_s: float | None, keep: int, limit: int = BATCH
) -> Command[Trimmed]:
    """Deletes up to ``limit`` archived or completed tasks.

    It first deletes the tasks whose score is more than ``age_s`` seconds in the past (pass 0 for completed
    tasks, which are scored by expiry), then the oldest tasks beyond ``keep`` (0: no limit). The oldest
    completed tasks are found by sampling.
    """
    age: Any = "" if age_s is None else round(age_s * 1000)
    args = [queue.task_prefix, int(state), age, keep, limit]

    def parse(reply: Any) -> Trimmed:
        old, many = (tuple(text(task_id) for task_id in ids) for ids in reply[2:4])
        return Trimmed(int(reply[0]), int(reply[1]), old, many, bool(reply[4]))

    return call("trim", (queue.set_of(state),), args, parse)


class Memory(NamedTuple):
    """A server's memory, in bytes."""

    used: int
    capacity: int
    """Its ``maxmemory``, or else the machine's memory; 0 if it reports neither."""


def read_memory(queue: QueueKeys) -> Command[Memory | None]:
    """The memory of the server that has a queue; None if INFO is forbidden."""
    return call("read_memory", (queue.archived,), [], lambda reply: Memory(*reply) if reply else None)


class Weight(NamedTuple):
    """The tasks of a queue in one state."""

    tasks: int
    size: int
    """An estimate of their bytes, which tends to be low."""


def weigh_set(queue: QueueKeys, state: State, samples: int) -> Command[Weight]:
    """Counts the tasks in a state's set, and estimates their memory from at most ``samples`` of them."""
    args = [queue.task_prefix, samples]
    return call("weigh_set", (queue.set_of(state),), args, lambda reply: Weight(*reply))


def weigh_archived(queue: QueueKeys, samples: int) -> Command[Weight]:
    """`weigh_set` for a queue's dead letters."""
    return weigh_set(queue, State.ARCHIVED, samples)


def probe(queue: QueueKeys) -> Command[int]:
    """A write that changes nothing, and fails while the queue's leases cannot be renewed.

    Its key is missing, so a cluster also refuses it while the queue's hash slot moves.
    """
    return redis_command("DEL", queue.missing, parse=int)
