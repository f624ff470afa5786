"""What adapters store beside their tasks: the mark of a start, and the ids that must not start.

A run marks its start and then reads the revocation, whereas `revoke` writes the revocation and then reads the
marks. So one of them sees the other: a revoked task either does not start, or is known to be running.

The start mark is the run's entry. If the run cannot end its task, the mark tells the next run what to
report: it becomes a `Stop` or, after a lost lease, ``ended`` or ``repeated``, whichever run comes first.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from enum import StrEnum
from time import monotonic, time, time_ns
from typing import Any, NamedTuple

from chronosd.broker.commands import (
    Attempt,
    Attempts,
    Command,
    Confirm,
    Need,
    Operation,
    call,
    checked,
    redis_command,
    send_all,
    text,
)
from chronosd.broker.keys import GROUP, Field, Namespace, QueueKeys
from chronosd.broker.tasks.once import resend_until_answered
from chronosd.errors import BrokerError
from chronosd.task import WAITING_SETS, State

REVOKED_S = 30 * 86400
"""How long a revocation lasts; for a delayed task, from when it is due."""

_LAST_S = 1e12
"""Later than any date; a score may be infinite."""

DELIVERED_SIGNALS = ("SIGINT", "SIGUSR1")
"""The signals that a revocation can carry to a running task."""


class Stop(StrEnum):
    """Why a run was stopped, together with its process."""

    TIMED_OUT = "timed_out"
    TERMINATED = "terminated"
    EXITED = "exited"
    """It has raised an exception such as SystemExit."""
    CUT_OFF = "cut_off"
    """Its daemon has stopped."""
    DIED = "died"
    """Its process, which ran no other task, has died beside a living supervisor."""

    @property
    def is_final(self) -> bool:
        """Whether the task must not run again, even if it may start twice."""
        return self not in (Stop.CUT_OFF, Stop.DIED)


class StoppedTask(NamedTuple):
    """A task whose run was stopped."""

    queue: str
    entry: str
    consumer: str
    ran_s: float
    stop: str
    """A value of `Stop`."""
    detail: str
    """Its time limit in seconds, or its exception."""
    stack: str


class Mark(StrEnum):
    """What a run learns from its task's start mark, unless that is a `Stop`: see lua/mark_started.lua."""

    MARKED = "marked"
    """This run's start is marked. It is the first, or the task may start twice."""
    MARKED_AFTER_DEATH = "redelivered"
    """The same, and the earlier run's process has died beside a living supervisor."""
    NOT_OWNED = "lost"
    """Nothing is marked, because this run has lost the task."""
    ALREADY_STARTED = "repeated"
    """An earlier run was lost after its start, and the task must not start twice."""
    ALREADY_ENDED = "ended"
    """An earlier run has lost its lease, but its outcome counts."""


_MARKS = {mark.value: mark for mark in Mark}


class Start(NamedTuple):
    """Whether a run may do its task's work."""

    mark: Mark | Stop
    detail: str
    """For a `Stop`, the time limit in seconds or the exception."""
    is_revoked: bool
    revocation_error: BrokerError | None = None
    """Why ``is_revoked`` is not known: on a cluster, the revocation may be on a node that is down."""


class RunningTask(NamedTuple):
    """A task whose present run has marked its start."""

    revoked_id: str
    queue: str
    task_id: str


def mark_started(queue: QueueKeys, task_id: str, entry: bytes, *, is_once: bool) -> Command[str]:
    """Marks the start of the run that has ``entry``; with ``is_once``, only if it is the first."""
    return call("mark_started", (queue.task(task_id),), [entry, "1" if is_once else ""], text)


def claim_end(queue: QueueKeys, task_id: str, entry: bytes) -> Command[bool]:
    """Whether the outcome of the run that has ``entry`` counts, although it may have lost its lease."""
    return call("claim_end", (queue.task(task_id),), [entry], bool)


def pass_to_reporter(queue: QueueKeys, task: StoppedTask, reporter: str) -> Command[str]:
    """Marks a task as stopped, and gives it to the consumer ``reporter``, if any. Returns its id, or ""."""
    mark = f"{task.stop} {task.detail}".rstrip()
    args = [GROUP, queue.task_prefix, task.entry, task.consumer, reporter, mark, task.stack]
    return call("pass_to_reporter", (queue.stream, queue.cancelled), args, text)


def start(
    mark: Command[str],
    revocation_key: str,
    timeout_s: float,
    confirm: Confirm | None,
    on_failure: Callable[[BrokerError], object] = lambda error: None,
) -> Attempts[Start]:
    """Sends `mark_started`, and reads the revocation in the same round trip. Raises BrokerError.

    ``on_failure`` is called with the reason before the mark is sent again.
    """
    commands: list[Command[Any]] = [mark, redis_command("EXISTS", revocation_key, parse=bool)]
    replies = yield from resend_until_answered(
        commands, monotonic() + timeout_s, confirm=confirm, on_failure=on_failure
    )
    reply, is_revoked = checked(replies)
    return start_of(reply, is_revoked)


def start_on_cluster(
    mark: Command[str],
    revocation_key: str,
    timeout_s: float,
    confirm: Confirm | None,
    on_failure: Callable[[BrokerError], object] = lambda error: None,
) -> Attempts[Start]:
    """Like `start`, but waits only for the node of the task, and not for that of the revocation."""
    until = monotonic() + timeout_s
    read = Command(("EXISTS", revocation_key), bool, need=Need.OPTIONAL)
    reply, is_revoked = yield Attempt([mark, read], timeout_s, confirm=confirm)
    if isinstance(reply, BrokerError) or isinstance(is_revoked, BrokerError):
        replies = yield from resend_until_answered(
            [mark], until, confirm=confirm, on_failure=on_failure, first=[reply]
        )
        (reply,) = checked(replies)
        try:  # again, because the read must follow the mark, and a connection may only have been closed
            (is_revoked,) = yield Attempt([read], timeout_s)
        except BrokerError as error:
            is_revoked = error
    if isinstance(is_revoked, BrokerError):
        return start_of(reply, False)._replace(revocation_error=is_revoked)
    return start_of(reply, is_revoked)


def start_of(reply: str, is_revoked: bool) -> Start:
    """Interprets the reply of `mark_started`."""
    word, _, detail = reply.partition(" ")
    return Start(_MARKS.get(word) or Stop(word), detail, is_revoked)


def revoke(namespace: Namespace, ids: Sequence[str], signal: str = "") -> Operation[None]:
    """Stores the revocations, with the name of a signal for the running tasks. Raises BrokerError."""
    value = f"{signal} {time_ns()}" if signal else "1"  # each call delivers its signal
    yield from send_all([redis_command("SET", namespace.revoked(id_), value, "EX", REVOKED_S) for id_ in ids])


def extend_revocation(namespace: Namespace, id_: str, due_at: float) -> Command[Any]:
    """Makes the revocation of an id, if there is one, last beyond the unix time at which its task is due."""
    return redis_command("EXPIRE", namespace.revoked(id_), int(min(due_at, _LAST_S) - time()) + REVOKED_S)


def extend_revocations(queues: Sequence[QueueKeys], task_ids: Mapping[str, Sequence[str]]) -> Operation[None]:
    """Applies `extend_revocation` to the delayed tasks among ``task_ids``: see `find_running`.

    Raises BrokerError.
    """
    lookups = [
        (id_, queue, state) for queue in queues for state in WAITING_SETS for id_ in task_ids if task_ids[id_]
    ]
    replies: list[Any] = yield from send_all(
        [redis_command("ZMSCORE", queue.set_of(state), *task_ids[id_]) for id_, queue, state in lookups]
    )
    latest: dict[str, float] = {}
    for (id_, _, _), scores in zip(lookups, replies, strict=True):
        for due_at in map(float, filter(None, scores)):
            latest[id_] = max(due_at, latest.get(id_, time()))
    yield from send_all(
        [extend_revocation(queues[0].namespace, id_, due_at) for id_, due_at in latest.items()]
    )


def read_revocation(namespace: Namespace, id_: str) -> Command[str]:
    """The value that `revoke` has stored; empty for none."""
    return redis_command("GET", namespace.revoked(id_), parse=text)


def find_running(
    queues: Sequence[QueueKeys], task_ids: Mapping[str, Sequence[str]]
) -> Operation[list[RunningTask]]:
    """The running tasks among ``task_ids``, which has the possible ones for each revoked id."""
    lookups = [(id_, queue, task_id) for queue in queues for id_ in task_ids for task_id in task_ids[id_]]
    fields = Field.STATE, Field.SID, Field.STARTED_BY
    replies: list[Any] = yield from send_all(
        [redis_command("HMGET", queue.task(task_id), *fields) for _, queue, task_id in lookups]
    )
    return [
        RunningTask(id_, queue.name, task_id)
        for (id_, queue, task_id), (state, entry, started_by) in zip(lookups, replies, strict=True)
        if text(state) == str(State.ACTIVE.value) and entry == started_by
    ]
