"""The schedule of the daemons' checks of workflow records, in the sorted set ``P:{Q}:workflows``.

A score is the time of a routine check, or 0 for a check that a script has requested because a child may have
ended. A daemon claims a check by moving it 10 s ahead. A requested check that is claimed has that time with a
negative sign, so that it still counts as work. `chronosd.supervisor.maintenance.workflow_records` performs
the checks.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from chronosd.broker.commands import Command, call, in_parts, redis_command, text
from chronosd.broker.keys import Namespace, QueueKeys
from chronosd.broker.workflows.record import Record

KEPT_S: Final = 7 * 24 * 3600
"""The TTL of a workflow record, unless it is renewed; lua/parts/workflow_record.lua has the same value."""


class Claims(NamedTuple):
    """The checks of workflow records that one call of `claim_checks` has claimed."""

    scores: dict[str, str]
    """The score that identifies each claim, keyed by the workflow's id."""
    now: float
    """The time of the claim, in Unix seconds by the server's clock."""
    scheduled: int
    """The total number of checks that are scheduled in the queue."""


def claim_checks(queue: QueueKeys, most: int) -> Command[Claims]:
    """Claims up to ``most`` due checks of a queue's workflow records, requested checks first."""

    def parse(reply: Any) -> Claims:
        pairs, now, scheduled = reply
        return Claims({text(root): text(score) for root, score in in_parts(pairs, 2)}, float(now), scheduled)

    return call("claim_checks", (queue.workflows,), [most], parse)


def schedule_check(queue: QueueKeys, root: str, at: float | None, claim: str = "") -> Command[None]:
    """Ends the ``claim`` on a workflow's check, and schedules the next check no later than ``at``.

    ``at`` is in Unix seconds; 0 requests an immediate check, and None schedules none.
    """
    return call("schedule_check", (queue.workflows,), [root, claim, "" if at is None else f"{at:.3f}"])


def count_requested_checks(queue: QueueKeys) -> Command[int]:
    """Counts a queue's outstanding requests to check a workflow, each of which may wake a parent."""
    return redis_command("ZCOUNT", queue.workflows, "-inf", 0)


def keep_record(namespace: Namespace, record: Record, seconds: int) -> list[Command[Any]]:
    """Returns the commands that set the TTL of a workflow's record, and of its notes in other queues."""
    return [
        redis_command("EXPIRE", namespace.queue(name).workflow(record.id), seconds) for name in record.queues
    ]
