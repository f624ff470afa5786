"""A lasting shortage of memory: the worker notes it on its board, and the supervisor reads it there.

It reveals a wrong estimate of ``concurrency: auto``, but a healthy backlog of large tasks looks the same.
Instants are monotonic seconds.
"""

from __future__ import annotations

from chronosd.ipc.board import Board, Cell

LASTING_S = 60.0
MAX_PAUSE_S = 5.0
"""Such a pause does not end a shortage: there is one whenever tasks end."""

ADVICE = (
    "raise the memory limit, or add hosts; if the tasks need little memory of their own, give their kind"
    " `max_in_flight` under `per_kind`"
)
"""Not a number for ``concurrency``, with which large tasks would be killed."""


class Shortage:
    """The worker's side."""

    def __init__(self, board: Board) -> None:
        self._cells = board.cells
        self._first_at = self._last_at = float("-inf")

    def note(self, now: float) -> bool:
        """Notes that tasks are being held back. Returns whether that has lasted for `LASTING_S`."""
        if now - self._last_at > MAX_PAUSE_S:
            self._first_at = now
        self._last_at = now
        if is_lasting := now - self._first_at >= LASTING_S:
            self._cells[Cell.MEMORY_SHORT_UNTIL] = int((now + MAX_PAUSE_S) * 1e9)
        return is_lasting


def is_short_of_memory(board: Board, now: float) -> bool:
    """Whether a worker is in a lasting shortage, or in one of its pauses."""
    return now * 1e9 < board.cells[Cell.MEMORY_SHORT_UNTIL]
