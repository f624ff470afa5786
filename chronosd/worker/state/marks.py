"""The runs that Redis has yet to mark as running; :mod:`chronosd.worker.marks` explains the marks."""

from __future__ import annotations

from collections.abc import Collection

from chronosd.worker.execution.run import Run


class PendingMarks:
    """A run is marked either before its handler is entered, or once it has outlasted a cycle."""

    def __init__(self, *, always_first: bool) -> None:
        self.always_first = always_first
        """Whether every run is marked before its handler is entered."""
        self.waiting: list[Run] = []
        """Active runs whose handlers are entered once they are marked."""
        self._started: list[Run] = []
        """Runs that have started since the last cycle was composed."""
        self.add_started = self._started.append
        """Has the cycle after the next mark a run, unless it has ended by then."""
        self._due: list[Run] = []
        """Runs that started before that."""

    @property
    def has_unmarked(self) -> bool:
        """Whether a coming cycle may have to mark a run that has started."""
        return bool(self._started or self._due)

    def add_waiting(self, run: Run) -> None:
        """The run must be marked before its handler is entered."""
        self.waiting.append(run)

    def take_waiting(self, count: int | None = None) -> list[Run]:
        """Removes and returns the first waiting runs; by default all."""
        taken = self.waiting[:count]
        del self.waiting[:count]
        return taken

    def take_due(self, running: Collection[Run]) -> list[Run]:
        """The runs that a new cycle marks. To be called once for each cycle."""
        due = [run for run in self._due if run in running]
        self._due = self._started.copy()
        self._started.clear()
        return due

    def unanswered(self, runs: list[Run]) -> None:
        """No reply came for the cycle that marked these runs, so the next one marks them again."""
        self._due = runs + self._due
