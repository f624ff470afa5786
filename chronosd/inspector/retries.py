"""Groups the tasks that have failed and will be retried by their error, as `reasons` does for dead letters.

In an outage these tasks are in three states: they await a retry, are pending again, or hang in their next
attempt.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from chronosd.broker.admin.facts import ListedTask
from chronosd.broker.commands import BATCH
from chronosd.inspector.reasons import Reason, Reasons, facts_of, is_failing
from chronosd.task import State

if TYPE_CHECKING:
    from chronosd.inspector.inspector import Inspector

_STATES = (State.RETRY, State.ACTIVE, State.PENDING)
_READ = 5000
_MIN_READ = 100


@dataclass(frozen=True, slots=True)
class FailingRetries:
    """The failing tasks of one queue and kind that have the same error."""

    reason: Reason
    is_partial: bool
    """Whether the count is a lower bound, because not all tasks of the queue were read."""

    @property
    def facts(self) -> dict[str, Any]:
        """The fields for the commands' JSON output."""
        return {**facts_of(self.reason), "is_estimate": self.is_partial}


def read_failing_retries(
    inspector: Inspector, names: Mapping[str, str], most: int = _READ
) -> list[FailingRetries]:
    """Groups the failing tasks of queues by kind and error, the most frequent error first.

    Args:
        names: the queues to read, each with the name under which its tasks are counted.
        most: how many tasks of each state to read. The queues share that number, but each gets at least 100.

    Raises BrokerError.
    """
    # a key of a wrong type counts as empty
    queues = [row for row in inspector.stats_of(names) if row.retry or row.active or row.pending]
    share = max(most // max(len(queues), 1), _MIN_READ)
    joined = {name: Reasons(name) for name in names.values()}
    partial: set[str] = set()
    for row in queues:
        failing: dict[str, ListedTask] = {}  # by id: a task may change its state between two pages
        for state in _STATES:
            if count := getattr(row, state.label):
                failing |= _failing_in(inspector, row.queue, state, share)
            if count > share:
                partial.add(names[row.queue])
        for task in failing.values():
            joined[names[row.queue]].add(task)
    found = [FailingRetries(reason, name in partial) for name, part in joined.items() for reason in part.all]
    return sorted(found, key=lambda retries: -retries.reason.count)


def _failing_in(inspector: Inspector, queue: str, state: State, most: int) -> dict[str, ListedTask]:
    found: dict[str, ListedTask] = {}
    after = ""
    for read in range(0, most, BATCH):
        page = inspector.list_tasks(queue, state, after, min(most - read, BATCH), brief=True)
        found |= {task.id: replace(task, args=None) for task in page.tasks if is_failing(task)}
        if not (after := page.next):
            break
    return found
