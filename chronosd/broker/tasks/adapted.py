"""What adapters store beside their tasks: the mark of a start, and the ids that must not start.

A run marks its start and then reads the revocation, whereas `revoke` writes the revocation and then reads the
marks. So one of them sees the other: a revoked task either does not start, or is known to be running.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from time import monotonic
from typing import Any, Literal, NamedTuple

from chronosd.broker.commands import (
    Attempts,
    Command,
    Confirm,
    Operation,
    call,
    checked,
    redis_command,
    send_all,
    text,
)
from chronosd.broker.keys import Field, Namespace, QueueKeys
from chronosd.broker.tasks.once import insist
from chronosd.task import State

REVOKED_S = 30 * 86400
"""How long a revocation lasts."""


class Start(NamedTuple):
    """Whether a run may do its task's work."""

    mark: Literal["marked", "repeated", "lost"]
    """See lua/mark_started.lua."""
    is_revoked: bool


class RunningTask(NamedTuple):
    """A task whose present run has marked its start."""

    revoked_id: str
    queue: str
    task_id: str


def mark_started(queue: QueueKeys, task_id: str, entry: bytes, *, is_once: bool) -> Command[str]:
    """Marks the start of the run that has ``entry``; with ``is_once``, only if it is the first."""
    return call("mark_started", (queue.task(task_id),), [entry, "1" if is_once else ""], text)


def start(
    mark: Command[str], revocation_key: str, timeout_s: float, confirm: Confirm | None
) -> Attempts[Start]:
    """Sends `mark_started`, and reads the revocation in the same round trip. Raises BrokerError."""
    commands: list[Command[Any]] = [mark, redis_command("EXISTS", revocation_key, parse=bool)]
    return Start(*checked((yield from insist(commands, monotonic() + timeout_s, confirm=confirm))))


def revoke(namespace: Namespace, ids: Sequence[str]) -> Operation[None]:
    """Stores the revocations. Raises BrokerError."""
    yield from send_all([redis_command("SET", namespace.revoked(id_), 1, "EX", REVOKED_S) for id_ in ids])


def find_running(
    queues: Sequence[QueueKeys], task_ids: Mapping[str, Sequence[str]]
) -> Operation[list[RunningTask]]:
    """The running tasks among ``task_ids``, which has the possible ones for each revoked id."""
    places = [(id_, queue, task_id) for queue in queues for id_ in task_ids for task_id in task_ids[id_]]
    fields = Field.STATE, Field.SID, Field.STARTED_BY
    replies: list[Any] = yield from send_all(
        [redis_command("HMGET", queue.task(task_id), *fields) for _, queue, task_id in places]
    )
    return [
        RunningTask(id_, queue.name, task_id)
        for (id_, queue, task_id), (state, entry, started_by) in zip(places, replies, strict=True)
        if text(state) == str(State.ACTIVE.value) and entry == started_by
    ]
