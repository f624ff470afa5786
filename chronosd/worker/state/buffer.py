"""The runs that wait in the worker to be started."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator

from chronosd.worker.execution.run import Run


class Buffer:
    """Runs in the order in which they start.

    The hot path reads ``runs`` directly, and the methods that it calls for every task are the deque's own.
    With a Python method for each change to each part, empty tasks ran 4 % slower.
    """

    def __init__(self) -> None:
        self.runs: deque[Run] = deque()
        self.append = self.runs.append
        """Adds a run that starts after all others."""
        self.remove_at = self.runs.__delitem__
        """Removes the run at a position of ``runs``."""
        self.is_starting = False
        """Guards `chronosd.worker.start.start` against re-entry. That function assigns it, for every task."""
        self.wakes_when_empty = False
        """The end of a run wakes the loop only once the buffer is empty, so that the next cycle is full."""
        self.review_at = 0.0
        """When `chronosd.worker.held_tasks` may next ask Redis whether to keep the runs; monotonic
        seconds."""

    def __len__(self) -> int:
        return len(self.runs)

    def __iter__(self) -> Iterator[Run]:
        return iter(self.runs)

    def __contains__(self, run: Run) -> bool:
        return run in self.runs

    def put_back(self, run: Run) -> None:
        """Adds a run that starts before all others."""
        self.runs.appendleft(run)

    def discard(self, run: Run) -> bool:
        """Removes a run; False if it is not here."""
        if is_here := run in self.runs:
            self.runs.remove(run)
        return is_here

    def take(self, is_wanted: Callable[[Run], bool]) -> list[Run]:
        """Removes and returns the wanted runs. Both they and the others keep their order."""
        taken: list[Run] = []
        kept: list[Run] = []
        for run in self.runs:
            (taken if is_wanted(run) else kept).append(run)
        if taken:
            self.runs.clear()  # in place: `start` may hold a reference
            self.runs.extend(kept)
        return taken

    def clear(self) -> None:
        """Removes all runs."""
        self.runs.clear()

    def wake_only_when_empty(self, is_on: bool) -> None:
        """Sets ``wakes_when_empty``."""
        self.wakes_when_empty = is_on

    def defer_review(self, until: float) -> None:
        """Sets ``review_at``."""
        self.review_at = until
