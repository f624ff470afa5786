"""Limits the connections of blocking callers: how many calls have one at a time, and how long it stays idle.

Both classes create the primitives that block only when they need them. In a program that gevent or eventlet
patches after it has made its client, a waiting greenlet therefore lets the others run.
"""

from __future__ import annotations

import contextlib
import threading
from collections import deque
from collections.abc import Iterator
from time import monotonic
from typing import Final

from chronosd.broker.connection.sync_connection import SyncConnection

MAX_CONNECTIONS: Final = 8
"""The default limit. Threads share the interpreter lock, so on a local network more would gain nothing."""

MAX_CONFIRMING: Final = 32
"""The limit for confirmed writes, each of which waits on its connection."""

IDLE_S = 5.0
"""A surplus connection is closed after it has been unused for between one and two times this."""


class FairSemaphore:
    """Lets ``limit`` threads make a call at a time. The others wait, and go in the order of their arrival.

    It counts threads and not connections: a call that needs a second connection, as on a cluster or from a
    signal handler, must not wait for itself.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.answered_at = 0.0
        """When the server last answered a call; monotonic."""
        self._mutex = threading.RLock()  # re-entrant: a signal handler may enqueue
        self._holders: set[int] = set()
        self._waiters: dict[int, threading.Lock] = {}

    def is_nested(self) -> bool:
        """Whether the current thread is within a call already, with a permit or waiting for one."""
        thread = threading.get_ident()
        return thread in self._holders or thread in self._waiters

    def acquire(self, timeout_s: float) -> float:
        """Waits for a permit. Returns the monotonic time by which the call has to be over.

        Waiting behind calls that the server answers does not count towards the timeout, so the limit makes no
        call fail on a healthy server. Call `release` in any case.

        Raises:
            TimeoutError: the server has answered no call for ``timeout_s``.
        """
        until = monotonic() + timeout_s
        with self._mutex:
            if len(self._holders) < self.limit:
                self._holders.add(threading.get_ident())
                return until
            waiter = self._waiters[threading.get_ident()] = threading.Lock()
            waiter.acquire()
        while (left_s := max(until, self.answered_at + timeout_s) - monotonic()) > 0:
            if waiter.acquire(timeout=min(left_s, 3600.0)):
                return max(until, self.answered_at + timeout_s)
        raise TimeoutError

    def release(self) -> None:
        """Releases the permit of the current thread, or ends its wait."""
        thread = threading.get_ident()
        with self._mutex:
            self._waiters.pop(thread, None)
            self._holders.discard(thread)
            if self._waiters and len(self._holders) < self.limit:
                following = next(iter(self._waiters))
                self._holders.add(following)
                self._waiters.pop(following).release()

    @contextlib.contextmanager
    def released_while_waiting(self, until: float) -> Iterator[None]:
        """Frees the current thread's permit for calls to other nodes, while it waits for a stalled node."""
        had_permit = threading.get_ident() in self._holders
        if had_permit:
            self.release()
        try:
            yield
        finally:
            if had_permit:
                with contextlib.suppress(TimeoutError):  # the call notices that its time is up
                    self.acquire(until - monotonic())


class IdleConnections:
    """The connections between calls. The most recently used one is taken first, and is kept indefinitely.

    A timer closes the others. It starts only after several threads have had a connection at the same time, so
    a process with one thread never gets a second.
    """

    def __init__(self) -> None:
        self._stack: deque[tuple[SyncConnection, float]] = deque()  # its pop and append are atomic
        self._last_thread = 0
        self._timer: threading.Timer | None = None

    def __len__(self) -> int:
        return len(self._stack)

    def take(self) -> SyncConnection | None:
        """Removes the most recently used connection; None if there is none."""
        try:
            return self._stack.pop()[0]
        except IndexError:
            return None

    def put(self, connection: SyncConnection) -> None:
        """Keeps a connection that has no reply outstanding."""
        self._stack.append((connection, monotonic()))
        previous, self._last_thread = self._last_thread, threading.get_ident()
        if self._timer is None and previous != self._last_thread:
            self._start_timer()

    def close(self) -> None:
        """Closes all of them."""
        while connection := self.take():
            connection.close()
        timer, self._timer = self._timer, None
        if timer is not None:
            timer.cancel()

    def forget(self) -> None:
        """For a forked child: the connections and the timer's thread are the parent's."""
        self._timer = None
        self.close()

    def _start_timer(self) -> None:
        if len(self._stack) < 2:
            return
        timer = self._timer = threading.Timer(IDLE_S, self._close_surplus)
        timer.name, timer.daemon = "chronosd-idle-connections", True
        try:
            timer.start()
        except RuntimeError:  # Python is exiting, or the system allows no further thread
            self._timer = None

    def _close_surplus(self) -> None:
        with contextlib.suppress(IndexError):  # calls have taken them meanwhile
            while len(self._stack) > 1 and self._stack[0][1] <= monotonic() - IDLE_S:
                self._stack.popleft()[0].close()
        self._timer = None
        self._start_timer()
