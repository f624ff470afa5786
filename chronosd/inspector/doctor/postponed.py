"""Finds tasks that are postponed again and again. They use up no retry, so no other check sees them fail."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Sequence
from itertools import takewhile

from chronosd.broker.admin.facts import ListedTask
from chronosd.broker.commands import Operation, number, redis_command
from chronosd.broker.keys import Field, QueueKeys
from chronosd.broker.tasks.attempts import MAX_ATTEMPTS, TaskAttempt, read_attempts
from chronosd.codes import MANY_FAILURES
from chronosd.config.command_line import command
from chronosd.config.durations import span
from chronosd.errors import BrokerError
from chronosd.inspector.doctor.finding import MAX_ERROR, Finding
from chronosd.wording import counted, shortened


def check_postponed(
    queue: QueueKeys, tasks: Sequence[ListedTask], limit_s: float
) -> Operation[list[Finding]]:
    """Returns a finding for each kind with many tasks that are still being postponed after ``limit_s``.

    A few such tasks are usual, because that is also how a task polls.
    """
    before = time.time() - limit_s
    candidates = [
        task
        for task in tasks
        if task.last_err and task.unknown_since is None and (task.enqueued_at or 0.0) < before
    ]
    replies = yield [
        redis_command("HMGET", queue.task(task.id), Field.ATTEMPTS, Field.FREE_STARTS) for task in candidates
    ]
    by_kind: defaultdict[str, list[tuple[float, ListedTask]]] = defaultdict(list)
    for task, reply in zip(candidates, replies, strict=True):
        if not isinstance(reply, BrokerError):
            attempts = read_attempts({Field.ATTEMPTS: reply[0]})
            if (postponed_s := _postponed_s(task, attempts, number(reply[1]))) > limit_s:
                by_kind[task.kind].append((postponed_s, task))
    return [_finding(queue, found) for found in by_kind.values() if len(found) >= MANY_FAILURES]


def _postponed_s(task: ListedTask, attempts: Sequence[TaskAttempt], free_starts: int) -> float:
    """Returns the seconds that a task has spent in its current series of postponements.

    Returns 0 if its most recent attempt was not postponed.
    """
    # Only the newest attempts are stored. If all of them were postponed, their pace is extrapolated to
    # `free_starts`, the number of starts that used up no retry. That number omits Celery's postponements, so
    # those are assumed to have begun at the enqueue.
    latest = list(takewhile(lambda attempt: attempt.outcome == "postponed", reversed(attempts)))
    if not latest:
        return 0.0
    stored_s = latest[0].at - latest[-1].at
    if len(latest) < MAX_ATTEMPTS or task.enqueued_at is None:
        return stored_s
    age_s = latest[0].at - task.enqueued_at
    if free_starts < MAX_ATTEMPTS:
        return age_s
    return min(age_s, stored_s * (free_starts - 1) / (MAX_ATTEMPTS - 1))


def _finding(queue: QueueKeys, found: Sequence[tuple[float, ListedTask]]) -> Finding:
    postponed_s, task = max(found, key=lambda pair: pair[0])
    return Finding(
        "postponed",
        f"{counted(len(found), 'task', 'has')} been postponed again and again, for up to {span(postponed_s)}:"
        f" kind {task.kind!r}, last reason: {shortened(task.last_err, MAX_ERROR)}",
        "to see the attempts: " + command("task show", queue.name, task.id),
        is_error=False,
        kinds=(task.kind,),
        count=len(found),
        waited_s=postponed_s,
        sample=task.id,
    )
