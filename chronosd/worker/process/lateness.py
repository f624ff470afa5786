"""Notices an event loop that is often blocked briefly, for which ``doctor`` suggests a profile."""

import math
import threading

from chronosd.ipc.board import Board, Cell
from chronosd.worker.auto.proc import Proc

_LATE_S = 0.2
_WINDOW_S = 60.0


class Lateness:
    """Marks the board if three beats within a minute are late, and not because the host is crowded."""

    def __init__(self, board: Board, beat_s: float) -> None:
        self._cells, self._beat_s = board.cells, beat_s
        self._proc = Proc.find("/proc", "self/schedstat")
        self._due_at, self._waited_s = math.inf, 0.0
        self._late_at = -math.inf, -math.inf

    def note_beat(self, now: float) -> None:
        """Records a beat at a monotonic instant. While beats are punctual, this reads no file."""
        late_s, self._due_at = now - self._due_at, now + self._beat_s
        was_watching = now - self._late_at[1] < _WINDOW_S
        if self._proc is None or not (was_watching or late_s > _LATE_S):
            return
        before_s = self._waited_s  # how long this thread has waited for a core
        self._waited_s = sum(self._proc.schedstat(threading.get_native_id())[1:2]) / 1e9
        if not was_watching or late_s - (self._waited_s - before_s) > _LATE_S:
            if now - self._late_at[0] < _WINDOW_S:
                self._cells[Cell.LATE_UNTIL] = int((now + _WINDOW_S) * 1e9)
            self._late_at = self._late_at[1], now
