"""A timer on the event loop that keeps the earliest of the times that it is set to."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from contextvars import Context


class Alarm:
    """Calls ``callback`` once, outside the context of any task."""

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback = callback
        self._timer: asyncio.TimerHandle | None = None
        self._due_at = math.inf
        self.is_set = False

    def set(self, delay_s: float) -> None:
        """Rings after a delay, unless it is set to ring earlier or is closed."""
        if (due_at := time.monotonic() + delay_s) < self._due_at:
            self._cancel()
            self._due_at, self.is_set = due_at, True
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._ring, context=Context())

    def close(self) -> None:
        """Never rings again."""
        self._cancel()
        self._due_at, self.is_set = -math.inf, False

    def _cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _ring(self) -> None:
        self._timer, self._due_at, self.is_set = None, math.inf, False
        self._callback()
