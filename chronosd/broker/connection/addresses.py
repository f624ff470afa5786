"""Looks up the numeric addresses of a host name, and remembers them for when the name service fails.

Every new connection looks the name up, since it may have another address after a failover. If that fails, or
has no answer after a second, the last known addresses are used: Redis may well be there while the name
service is not.

A look-up itself has no timeout. So it runs in a thread of its own, for which callers wait as long as they
like, and a process has never more than one look-up of the same name under way.

Workers inherit the addresses that their supervisor knows, because it forks them.
"""

from __future__ import annotations

import contextlib
import ipaddress
import os
import socket
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextvars import copy_context
from typing import NamedTuple, TypeVar

T = TypeVar("T")

LOOKUP_S = 1.0
"""How long to wait for the name service if an address is already known."""

Address = tuple[str, int]
"""A host and a port."""


class ResolvedAddress(NamedTuple):
    """Where a server was found."""

    host: str
    """The name, which TLS checks."""
    port: int
    address: str
    """The numeric address."""


_known: dict[Address, list[str]] = {}
_under_way: dict[Address, Future[list[str]]] = {}
if hasattr(os, "register_at_fork"):  # Windows cannot fork
    os.register_at_fork(after_in_child=_under_way.clear)  # their threads are the parent's


def remember(host: str, port: int, addresses: Iterable[str]) -> None:
    """Stores the numeric addresses of a host."""
    _known[host, port] = list(addresses)


def look_up(host: str, port: int, timeout_s: float) -> list[str]:
    """The numeric addresses of a host. Raises OSError if none was ever found; TimeoutError is one."""
    if is_numeric(host):
        return [host]
    known = _known.get((host, port))
    try:
        return _ask(host, port).result(timeout_s if known is None else min(timeout_s, LOOKUP_S))
    except OSError:
        if known is None:
            raise
        return known


def remembered() -> dict[Address, list[str]]:
    """The numeric addresses of all known hosts."""
    return dict(_known)


async def resolve(host: str, port: int) -> list[str]:
    """As :func:`look_up`, for coroutines. The caller sets the time limit if none is known yet."""
    import asyncio  # commands do without it

    if is_numeric(host):
        return [host]
    known = _known.get((host, port))
    try:
        async with asyncio.timeout(None if known is None else LOOKUP_S):
            return await asyncio.wrap_future(_ask(host, port))
    except OSError:
        if known is None:
            raise
        return known


def in_thread(call: Callable[[], T]) -> Future[T]:
    """Makes a blocking call in a thread of its own, which does not keep the process from ending."""
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()  # from now on no caller that gives up can cancel it for others

    def run() -> None:
        try:
            future.set_result(call())
        except BaseException as error:
            future.set_exception(error)

    try:
        threading.Thread(target=copy_context().run, args=(run,), name="look-up", daemon=True).start()
    except RuntimeError:  # no thread can be started while Python exits
        run()
    return future


def _ask(host: str, port: int) -> Future[list[str]]:
    name = (host, port)
    if future := _under_way.get(name):
        return future

    def ask() -> list[str]:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        addresses = list(dict.fromkeys(str(item[4][0]) for item in found))
        remember(host, port, addresses)
        return addresses

    future = _under_way[name] = in_thread(ask)
    future.add_done_callback(lambda _: _under_way.pop(name, None))
    return future


def is_numeric(host: str) -> bool:
    """Whether a host is an IP address."""
    with contextlib.suppress(ValueError):
        return bool(ipaddress.ip_address(host))
    return False
