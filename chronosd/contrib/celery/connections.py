"""Keeps workers from sharing the connections that ``worker_ready`` opens before the fork: see ``ready``.

Processes that share a connection would read each other's replies. SQLAlchemy's connections are closed before
the fork, because SQLAlchemy reconnects, and the template closes Django's connections anyway. Other
connections are disconnected after the fork, so their library reconnects or raises. If a daemon has only one
worker, that worker keeps them, until a worker dies or a task is interrupted.
"""

from __future__ import annotations

import atexit
import gc
import mmap
import os
import socket
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from chronosd import log
from chronosd.handlers.loading.inherited import Resources, socket_copy

_log = log.get_logger("chronosd.worker")


class EarlyConnections:
    """The connections that receivers of ``worker_ready`` have opened in a template, before the fork."""

    def __init__(self) -> None:
        self.has_threads = False
        """Whether receivers of ``worker_ready`` have started threads before the fork.

        The threads stay in the template, and may use the connections.
        """
        self._sockets: dict[int, str] = {}
        """Each connection's socket, such as ``socket:[1234]``, keyed by its file descriptor."""
        self._users = memoryview(mmap.mmap(-1, mmap.PAGESIZE)).cast("i")
        """The pids of the workers that have inherited the connections and have not exited normally.

        All forked processes share this memory. A free element is 0.
        """

    @contextmanager
    def noting(self, *, will_fork: bool) -> Iterator[None]:
        before, threads = set(Resources().descriptors.values()), set(threading.enumerate())
        yield
        if not will_fork:
            return
        self.has_threads = not threads.issuperset(threading.enumerate())
        for fd, target in Resources().descriptors.items():
            if target.startswith("socket:") and target not in before and _is_connection(fd):
                self._sockets[fd] = target
        if self._sockets:
            _close_sqlalchemy()

    def inherit(self) -> None:
        """Lets a daemon's only worker keep the connections that were opened before the fork.

        If an earlier worker has died, this disconnects them instead.
        """
        # A dead worker's task may have left a transaction open. The transaction would survive, because the
        # template still holds the connection.
        if not (descriptors := self._descriptors()):
            return
        if all(map(_exists, filter(None, self._users))):
            index = self._users.tolist().index(0)
            self._users[index] = os.getpid()
            atexit.register(self._users.__setitem__, index, 0)  # not called after an interrupted task
            return
        _log.warning(
            "connections of worker_ready closed",
            reason="an earlier worker has died, or its task was interrupted",
            advice="if tasks do not reconnect, reload, and open them in worker_process_init instead",
        )
        for fd in () if self.has_threads else descriptors:
            with suppress(OSError), socket_copy(fd) as copy:
                copy.shutdown(socket.SHUT_RDWR)  # so that the server rolls back, and releases its locks
        self.disconnect()

    def disconnect(self) -> None:
        """In a forked process: makes each connection look as if the server had closed it."""
        for fd in self._descriptors():
            ours, theirs = socket.socketpair()
            with ours, theirs:
                os.dup2(ours.fileno(), fd, inheritable=False)

    def _descriptors(self) -> list[int]:
        """Returns the file descriptors of the connections from ``worker_ready`` that are still open."""
        return list(dict(self._sockets.items() & Resources().descriptors.items())) if self._sockets else []


def _exists(pid: int) -> bool:
    with suppress(OSError):
        os.kill(pid, 0)
        return True
    return False


def _is_connection(fd: int) -> bool:
    """Whether a socket is a connected stream; False for a listener, a datagram socket or a pair."""
    with suppress(OSError), socket_copy(fd) as copy:
        return copy.type == socket.SOCK_STREAM and bool(copy.getpeername())
    return False


def _close_sqlalchemy() -> None:
    if orm := sys.modules.get("sqlalchemy.orm"):
        with suppress(Exception):  # an async session needs its event loop
            orm.close_all_sessions()
    if sqlalchemy := sys.modules.get("sqlalchemy"):
        engines = [value for value in gc.get_objects() if issubclass(type(value), sqlalchemy.engine.Engine)]
        for engine in engines:
            if engine.name != "sqlite":  # its database may be in memory
                engine.dispose()
