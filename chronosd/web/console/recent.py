"""Caches values that several pages show, or that take long to read. Only pages that are viewed renew them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

from chronosd.errors import BrokerError

T = TypeVar("T")

_BUSY_SHARE = 0.1
"""A value that takes long to read is read less often: reading takes at most this share of the time."""


class Recent(Generic[T]):
    """A value that is read again when a page asks for it and it is older than ``every_s``.

    Args:
        read: reads it, given the previous value.
        patience_s: how long a page waits for the first value, and for a new one after `outdate`. Otherwise it
            gets the previous value at once.
    """

    def __init__(
        self, read: Callable[[T | None], Awaitable[T]], *, every_s: float, patience_s: float = 0.2
    ) -> None:
        self.value: T | None = None
        self.read_at = 0.0
        """When the value was read, in unix seconds."""
        self.error: BrokerError | None = None
        """Why the last reading failed; None if it did not."""
        self._read = read
        self._every_s = every_s
        self._patience_s = patience_s
        self._due_at = 0.0
        self._changes = 1
        self._changes_read = 0
        self._task: asyncio.Task[None] | None = None

    def outdate(self) -> None:
        """Marks the value as outdated, because something was changed."""
        self._changes += 1
        self._due_at = 0.0

    async def get(self) -> T | None:
        """The value; None if there is none yet."""
        until = time.monotonic() + self._patience_s
        while True:
            now = time.monotonic()
            if self._task is None and now >= self._due_at:
                self._task = asyncio.create_task(self._renew())
            if self._task is None or self._changes_read == self._changes or now >= until:
                return self.value
            await asyncio.wait({self._task}, timeout=until - now)

    async def _renew(self) -> None:
        changes, began = self._changes, time.monotonic()
        try:
            self.value = await self._read(self.value)
            self.read_at, self.error = time.time(), None
            self._changes_read = changes
        except BrokerError as error:
            self.error = error
        finally:
            now, self._task = time.monotonic(), None
            if changes == self._changes:
                busy_s = now - began if self.error is None else 0.0  # a failed reading does not count as slow
                self._due_at = now + max(self._every_s, busy_s / _BUSY_SHARE)
