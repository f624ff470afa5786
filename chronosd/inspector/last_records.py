"""Finds the history's records of tasks whose time of enqueueing is known, such as those of schedules.

The history has no index. Each search therefore reads forward from that time until a short time limit, and the
next call continues from there. A record that was found is not read again.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass

from chronosd.broker.commands import Operation, send_all
from chronosd.broker.keys import Namespace
from chronosd.broker.tasks.ended import EndedTask, Entry, decode, read_entries
from chronosd.inspector.ended import as_in_line

_ENTRIES = 256
"""How many stream entries of the history one round trip reads, for all searches together."""
_MIN_ENTRIES = 4

Searches = Mapping[tuple[str, str], "Search"]
"""The progress of searching the history for each task, keyed by the task's queue and id."""


@dataclass(frozen=True, slots=True)
class Search:
    """The progress of searching the history for the record of how one task has ended."""

    start: str
    """The position in the history's stream at which the search continues, as XRANGE takes it."""
    record: EndedTask | None = None
    """The task's latest record that was found so far."""
    stored_at: float = 0.0
    """When ``record`` was added to the history, in unix seconds."""
    has_more: bool = True

    @classmethod
    def since(cls, at: float) -> Search:
        """Returns a new search for a task that was enqueued at the unix time ``at`` or later."""
        return cls(str(int(at * 1000)))

    @property
    def is_final(self) -> bool:
        """Whether the search has found how the task ended for good. An archived task may run again."""
        return self.record is not None and self.record.outcome != "archived"

    @property
    def last_record(self) -> EndedTask | None:
        """The record of how the task has ended; None if there is none, or the search is unfinished."""
        return self.record if self.is_final or not self.has_more else None


def continue_searches(namespace: Namespace, searches: Searches, within_s: float) -> Operation[Searches]:
    """Searches the history for the tasks' records for about ``within_s``; returns the updated searches.

    The searches share their round trips. Raises BrokerError.
    """
    found, until = dict(searches), time.monotonic() + within_s
    due = [task for task, search in found.items() if not search.is_final]
    while due:
        count = max(_ENTRIES // len(due), _MIN_ENTRIES)
        reads = [
            read_entries(namespace.queue(queue), found[queue, task_id].start, count, oldest_first=True)
            for queue, task_id in due
        ]
        for task, entries in zip(due, (yield from send_all(reads)), strict=True):
            found[task] = _advanced(found[task], task[1], entries, has_more=len(entries) == count)
        due = [task for task in due if found[task].has_more and not found[task].is_final]
        if time.monotonic() >= until:
            break
    return found


def _advanced(search: Search, task_id: str, entries: list[Entry], *, has_more: bool) -> Search:
    start, record, stored_at, needle = search.start, search.record, search.stored_at, as_in_line(task_id)
    for entry in entries:
        start = f"({entry.milliseconds}-{entry.sequence}"
        if needle in entry.records.casefold():
            for line in entry.records.split("\n"):
                if (task := decode(entry.queue, line)) and task.id == task_id:
                    record, stored_at = task, entry.milliseconds / 1000
    return Search(start, record, stored_at, has_more)
