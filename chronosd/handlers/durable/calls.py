"""Code that does I/O, written once for sync and async handlers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator
from typing import Any, NamedTuple, TypeVar

T = TypeVar("T")


class Blocking(NamedTuple):
    """A call that does I/O, in its forms for sync and for async handlers."""

    sync: Callable[..., Any]
    coroutine: Callable[..., Awaitable[Any]]
    args: tuple[Any, ...] = ()


Calls = Generator[Blocking, Any, T]
"""Code for both kinds of handler: yields its blocking calls, and is sent their results."""


def drive(calls: Calls[T]) -> T:
    """Makes the calls in this thread, and returns the result."""
    reply = None
    try:
        while True:
            call = calls.send(reply)
            reply = call.sync(*call.args)
    except StopIteration as end:
        result: T = end.value
        return result


async def drive_async(calls: Calls[T]) -> T:
    """`drive` for an async handler."""
    reply = None
    try:
        while True:
            call = calls.send(reply)
            reply = await call.coroutine(*call.args)
    except StopIteration as end:
        result: T = end.value
        return result
