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
    """A call such as ``f.using(...).enqueue()`` that was passed to a test's patch of ``f.enqueue``."""

    patched: object
    options: Mapping[str, Any]
    """The options of ``f.using(...)``. They apply if a test's mock of ``f.enqueue`` calls the original."""
    task: Task[Any] | None
    """The task whose handler called ``enqueue``, if any.

    If another task's handler runs inside that call, its enqueue calls must not get ``options``.
    """


_redirect: ContextVar[Redirect | None] = ContextVar("chronosd_redirect", default=None)


def patched_origin(origins: Sequence[object], method: str) -> object | None:
    """Finds the function whose mock should get a call such as ``f.using(...).enqueue()``, if any.

    ``origins`` are the functions that ``using`` has copied. A mock's own call gets None, to avoid recursion.
    """
    for origin in origins:
        if method in vars(origin):
            return None if _redirect_to(origin) else origin
    return None


@contextmanager
def redirected(origin: object, method: str, options: Mapping[str, Any]) -> Iterator[Callable[..., Any]]:
    """Yields a test's mock of a method of the function ``origin``, for a call on ``origin.using(**options)``.

    If the mock calls the real method, the task still gets ``options``.
    """
    token = _redirect.set(Redirect(origin, options, running_task.get()))
    try:
        yield vars(origin)[method]
    finally:
        _redirect.reset(token)


def options_in_effect(function: object, own: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns a function's enqueue options: normally ``own``.

    If a test's mock passes on ``f.using(...).enqueue()``, they are the options of ``using``.
    """
    redirect = _redirect.get() and _redirect_to(function)
    return own if redirect is None else redirect.options


def _redirect_to(function: object) -> Redirect | None:
    redirect = _redirect.get()
    if redirect is not None and redirect.patched is function and redirect.task is running_task.get():
        return redirect
    return None
