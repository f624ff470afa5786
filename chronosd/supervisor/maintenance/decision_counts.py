"""Counts new dead letters by their decision, so that alerts can tell decisions from failures.

No worker can count them: clients cancel waiting tasks, and a parent handles a failure after its child has
ended. So they are read from the set ``archived``, and every daemon counts all of a queue's.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, Final

from chronosd.broker.commands import Operation, in_parts, redis_command, send, text
from chronosd.broker.keys import QueueKeys
from chronosd.broker.tasks.cancel import DECISIONS
from chronosd.broker.workflows.decisions import read_decisions
from chronosd.ipc.metrics import DEAD_LETTERS
from chronosd.supervisor.maintenance.counters import Totals

_PAGE: Final = 500
"""The most dead letters of a queue that one pass reads."""
_PARENT_S: Final = 10.0
"""How long a parent has to handle a failure. One that it handles later counts as a failure."""
_NONE: Final = "none"


class DecisionCounts:
    """Reads each dead letter once, beginning with those that are archived from now on. Kept over a reload."""

    def __init__(self, totals: Totals, clock: Callable[[], float] = time.time) -> None:
        self._totals, self._clock = totals, clock
        self._began_at = clock()
        self._read_until: dict[str, float] = {}
        """By queue, the score of the last dead letter that was read."""
        self._behind: set[str] = set()

    def count(self, queue: QueueKeys, *, may_have_new: bool) -> Operation[None]:
        """Reads the next dead letters of a queue, if it may have any. Raises BrokerError."""
        name = queue.name
        if name not in self._read_until:
            self._read_until[name] = self._began_at
            for decision in (_NONE, *DECISIONS):  # Prometheus sees no increase in a first value
                self._totals.add(DEAD_LETTERS, name, decision, n=0)
        if not may_have_new and name not in self._behind:
            return
        self._behind.add(name)  # also after an error
        after, page = f"({self._read_until[name]!r}", ("WITHSCORES", "LIMIT", 0, _PAGE)
        reply: Any = yield from send(redis_command("ZRANGEBYSCORE", queue.archived, after, "+inf", *page))
        new = {text(task_id): float(at) for task_id, at in in_parts(reply, 2)}
        due = [task_id for task_id, at in new.items() if at <= self._clock() - _PARENT_S]
        decisions = yield from read_decisions(queue, due)
        for task_id in due:
            self._totals.add(DEAD_LETTERS, name, decisions.get(task_id, _NONE))
        if due:
            self._read_until[name] = new[due[-1]]
        if len(due) == len(new) < _PAGE:
            self._behind.discard(name)
