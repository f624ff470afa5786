"""Says what a sleeping task waits for, since when and until when.

The score of such a task is only when a worker next checks it: a day later for a child, and within seconds
after a provisional sleep. The time at which a wait ends is in its step.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from typing import Final, NamedTuple

from chronosd.broker.admin.facts import ListedTask, OpenWait, TaskDetails
from chronosd.broker.commands import Command, Operation, by_name, call, in_parts, send_all
from chronosd.broker.keys import Field, Namespace, QueueKeys
from chronosd.broker.message import Message, encode
from chronosd.broker.tasks.steps import CLOCKS_S, STOPPING
from chronosd.broker.workflows.journal import JOURNAL_NOTE, Journal
from chronosd.task import State
from chronosd.wording import shortened

_WAIT_TYPES: Final = ("signal", "subtask", "sleep")
"""Signals are named first, because an operator may have to send them."""

_MAX_NAMED: Final = 3
_READ_AT_ONCE: Final = 50


class SleepingTask(NamedTuple):
    """A sleeping task in a listing. Times are unix seconds."""

    waits_for: str
    """Such as ``signal 'approve', subtask 'fetch'``."""
    since: float | None
    """None if an earlier version has put it to sleep."""
    until: float | None
    """When its first sleep ends or its first wait times out; None for never."""


def read_waits(queue: QueueKeys, task: ListedTask) -> Command[dict[str, bytes]]:
    """The fields of a sleeping task's waits, and its journal."""
    return call("read_waits", (queue.task(task.id),), [JOURNAL_NOTE, (task.at or 0.0) - CLOCKS_S], by_name)


def read_sleeping_tasks(
    namespace: Namespace, tasks: Iterable[ListedTask]
) -> Operation[dict[tuple[str, str], SleepingTask]]:
    """Describes those of the tasks that sleep, by queue and id. Raises BrokerError."""
    found = {}
    for part in in_parts([task for task in tasks if task.is_sleeping], _READ_AT_ONCE):
        replies = yield from send_all([read_waits(namespace.queue(task.queue), task) for task in part])
        for task, fields in zip(part, replies, strict=True):
            found[task.queue, task.id] = _sleeping_task(task, fields)
    return found


def _sleeping_task(listed: ListedTask, fields: Mapping[str, bytes]) -> SleepingTask:
    # The real message may be long, and all that matters of it here is that it has no error.
    msg = encode(Message(listed.id, listed.kind, listed.queue, b"{}"), State.RETRY)
    scores = {State.RETRY: listed.at or 0.0}
    task = TaskDetails.of(listed.queue, listed.id, {**fields, Field.MSG: msg}, scores, None)
    waits_for = "its next poll" if listed.is_adapted else _in_words(task)
    return SleepingTask(waits_for, waiting_since(task, fields), ends_at(task))


def waiting_since(task: TaskDetails, fields: Mapping[str, bytes]) -> float | None:
    """When a sleeping task began to wait. ``fields`` includes its journal."""
    children = task.subtasks
    names = [wait.race or stopping_subtask(wait.name, children) or wait.name for wait in task.waits]
    return Journal.of(fields.get(JOURNAL_NOTE)).waiting_since(names) if task.is_sleeping else None


def ends_at(task: TaskDetails) -> float | None:
    """When a sleeping task goes on unless an event comes first; None if only an event ends its wait."""
    if not task.waits:
        return task.places.get(State.RETRY)
    ends = (wait.until for wait in task.waits if not stopping_subtask(wait.name, task.subtasks))
    return min(filter(None, ends), default=None)


def stopping_subtask(sleep: str, subtasks: Container[str]) -> str:
    """The cancelled subtask for whose descendants a sleep waits; empty for a sleep of the handler."""
    name = sleep.removesuffix(STOPPING)
    return name if name != sleep and name in subtasks else ""


def own_sleeps(task: TaskDetails) -> dict[str, float]:
    """The ends of the handler's calls of `Task.sleep` by name, whether they have ended or not."""
    steps, sleeps = {*task.subtasks, *task.steps}, {**task.sleeps, **task.open_sleeps}
    return {name: end_at for name, end_at in sleeps.items() if not stopping_subtask(name, steps)}


def _in_words(task: TaskDetails) -> str:
    waits = sorted(task.waits, key=lambda wait: (_WAIT_TYPES.index(wait.kind), wait.name))
    names = [*dict.fromkeys(_named(wait, task) for wait in waits)] or ["sleep"]
    is_race = all(wait.race for wait in task.waits) and len({wait.race for wait in task.waits}) == 1
    rest = f" and {len(names) - _MAX_NAMED:,} more" if names[_MAX_NAMED:] else ""
    return (" or " if is_race else ", ").join(names[:_MAX_NAMED]) + rest


def _named(wait: OpenWait, task: TaskDetails) -> str:
    if subtask := stopping_subtask(wait.name, task.subtasks):
        return f"subtask {shortened(subtask, 60)!r} to stop"
    return f"{wait.kind} {shortened(wait.signal or wait.name, 60)!r}"
