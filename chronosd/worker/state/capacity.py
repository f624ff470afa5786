"""How many tasks a worker runs, and how many more it may start."""

from __future__ import annotations

import sys


class Capacity:
    """Counts runs against ``concurrency`` and ``recycle.max_tasks``, for which 0 is no limit."""

    def __init__(self, concurrency: int, max_tasks: int) -> None:
        self.concurrency = concurrency
        self.active = 0
        """Runs whose handlers have not ended."""
        self.starts_left = max_tasks or sys.maxsize
        """How many more runs may start in this process."""
        self._max_starts = self.starts_left

    @property
    def ended(self) -> int:
        """How many runs have started and ended."""
        return self._max_starts - self.starts_left - self.active

    @property
    def free(self) -> int:
        """How many more runs may be active now."""
        return min(self.concurrency - self.active, self.starts_left)

    def resize(self, concurrency: int) -> None:
        """Changes the limit. Active runs beyond it go on."""
        self.concurrency = concurrency

    def start(self) -> None:
        """Counts a run as active."""
        self.active += 1
        self.starts_left -= 1

    def undo_start(self) -> None:
        """The handler of an active run was not entered after all."""
        self.active -= 1
        self.starts_left += 1

    def occupy(self) -> None:
        """Counts a run as active that ends at once without a start, which does not count as a task."""
        self.active += 1

    def end(self) -> None:
        """The handler of an active run has ended."""
        self.active -= 1
