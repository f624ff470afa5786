"""The schedule on which daemons check records: the sorted set ``P:{Q}:workflows``.

A score is the time of a routine check, or 0 for a check that a script has requested because a child may have
ended. A daemon claims a check by moving it 10 s ahead. A claimed request has that time with a negative sign,
so that it still counts as work. `chronosd.supervisor.maintenance.workflow_records` makes the checks.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from chronosd.broker.commands import Command, call, in_parts, redis_command, text
from chronosd.broker.keys import Namespace, QueueKeys
from chronosd.broker.workflows.record import Record

KEPT_S: Final = 7 * 24 * 3600
"""How long a record lives unless it is renewed; also in lua/parts/workflow_record.lua."""


class Claims(NamedTuple):
    """The checks that one call has claimed."""

    scores: dict[str, str]
    """By the id of a workflow, the score that identifies its claim."""
    now: float
    """Unix seconds by the server's clock."""
    scheduled: int
    """How many checks the queue has in all."""


def claim_checks(queue: QueueKeys, most: int) -> Command[Claims]:
    """Claims checks that are due, the requested ones first."""

    def parse(reply: Any) -> Claims:
        pairs, now, scheduled = reply
        return Claims({text(root): text(score) for root, score in in_parts(pairs, 2)}, float(now), scheduled)

    return call("claim_checks", (queue.workflows,), [most], parse)


def schedule_check(queue: QueueKeys, root: str, at: float | None, claim: str = "") -> Command[None]:
    """Ends a claim, and has the workflow checked at this unix time at the latest; None schedules nothing."""
    return call("schedule_check", (queue.workflows,), [root, claim, "" if at is None else f"{at:.3f}"])


def count_requested_checks(queue: QueueKeys) -> Command[int]:
    """How many checks are outstanding that may wake a parent."""
    return redis_command("ZCOUNT", queue.workflows, "-inf", 0)


def keep_record(namespace: Namespace, record: Record, seconds: int) -> list[Command[Any]]:
    """Sets the remaining lifetime of a record, and of its notes in the other queues."""
    return [
        redis_command("EXPIRE", namespace.queue(name).workflow(record.id), seconds) for name in record.queues
    ]
