"""Keeps workers from sharing the connections that ``worker_ready`` opens before the fork: see ``ready``.

Processes that share a connection read each other's replies. The connections of SQLAlchemy and Django are
closed, since both reconnect. Any other is disconnected after the fork: its library reconnects, or raises.
"""

from __future__ import annotations

import gc
import os
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from chronosd.handlers.loading.inherited import Resources


class EarlyConnections:
    """The connections that a block of code has left open in a template."""

    def __init__(self) -> None:
        self._sockets: dict[int, str] = {}
        """What each descriptor refers to."""

    @contextmanager
    def noting(self, *, will_fork: bool) -> Iterator[None]:
        before = set(Resources().descriptors.values())
        yield
        if not will_fork:
            return
        for fd, target in Resources().descriptors.items():
            if target.startswith("socket:") and target not in before and _is_connection(fd):
                self._sockets[fd] = target
        if self._sockets:
            _close_sqlalchemy()
            _close_django()

    def disconnect(self) -> None:
        """In a forked process: makes each connection look as if the server had closed it."""
        if not self._sockets:
            return
        for fd, _ in self._sockets.items() & Resources().descriptors.items():
            ours, theirs = socket.socketpair()
            with ours, theirs:
                os.dup2(ours.fileno(), fd, inheritable=False)


def _is_connection(fd: int) -> bool:
    """False for a listener, a datagram socket, or one of a pair."""
    with suppress(OSError):
        is_blocking = os.get_blocking(fd)
        with socket.socket(fileno=os.dup(fd)) as copy:
            os.set_blocking(fd, is_blocking)  # with a default timeout, making the copy has changed it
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


def _close_django() -> None:
    database = sys.modules.get("django.db")
    if database is not None and sys.modules["django.conf"].settings.configured:
        for connection in database.connections.all():
            connection.close()
            if hasattr(connection, "close_pool"):
                connection.close_pool()
