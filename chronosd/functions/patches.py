"""Lets ``mock.patch("module.function.enqueue")`` also see the calls of copies that ``using`` has made.

A patch sets an attribute on one object. A copy looks for such an attribute on the objects that it was made
from, at each call, because the copy may be older than the patch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple

from chronosd.task import Task, running_task


class Redirect(NamedTuple):
    """A call of a ``using`` copy that has been redirected to a test's patch of the original function."""

    patched: object
    options: Mapping[str, Any]
    """The copy's options. They apply if the patch calls the real method, as with ``wraps``."""
    task: Task[Any] | None
    """The task that was running at the call, to tell it from the calls of a handler that runs inline."""


_redirect: ContextVar[Redirect | None] = ContextVar("chronosd_redirect", default=None)


def patched_origin(origins: Sequence[object], method: str) -> object | None:
    """Returns the first of these functions whose method a test has patched, if any.

    Returns None if that patch is itself making the current call.
    """
    for origin in origins:
        if method in vars(origin):
            return None if _redirect_to(origin) else origin
    return None


@contextmanager
def redirected(origin: object, method: str, options: Mapping[str, Any]) -> Iterator[Callable[..., Any]]:
    """Yields the patched method of ``origin``, which the caller calls instead of a copy with ``options``."""
    token = _redirect.set(Redirect(origin, options, running_task.get()))
    try:
        yield vars(origin)[method]
    finally:
        _redirect.reset(token)


def options_in_effect(function: object, own: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns a function's own options, or those of the ``using`` copy whose call a patch has passed on."""
    redirect = _redirect.get() and _redirect_to(function)
    return own if redirect is None else redirect.options


def _redirect_to(function: object) -> Redirect | None:
    redirect = _redirect.get()
    if redirect is not None and redirect.patched is function and redirect.task is running_task.get():
        return redirect
    return None
