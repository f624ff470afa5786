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
    """The context of a call ``f.using(...).enqueue()`` while a test's mock of ``f.enqueue`` handles it."""

    patched: object
    options: Mapping[str, Any]
    """The options of ``f.using(...)``. They apply if a test's mock of ``f.enqueue`` calls the original."""
    task: Task[Any] | None
    """The running task when the mock of ``enqueue`` was called, if any.

    The redirect does not apply to other tasks, which a test may run within that call.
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
    """Yields a test's mock of a method such as ``origin.enqueue``, for the ``with`` block to call.

    If the mock then calls the real method, the task is enqueued with ``options``.
    """
    token = _redirect.set(Redirect(origin, options, running_task.get()))
    try:
        yield vars(origin)[method]
    finally:
        _redirect.reset(token)


def options_in_effect(function: object, own: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns a function's enqueue options: normally ``own``.

    If a test's mock of ``f.enqueue`` calls the original, they are those of the caller's ``f.using(...)``.
    """
    redirect = _redirect.get() and _redirect_to(function)
    return own if redirect is None else redirect.options


def _redirect_to(function: object) -> Redirect | None:
    redirect = _redirect.get()
    if redirect is not None and redirect.patched is function and redirect.task is running_task.get():
        return redirect
    return None
