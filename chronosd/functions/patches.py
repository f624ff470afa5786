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
    """The options given to ``using``. They apply if the test's mock calls the real ``enqueue``."""
    task: Task[Any] | None
    """The task that called ``enqueue``, if any.

    A handler that the test runs within that call has another task, so its own calls are not affected.
    """


_redirect: ContextVar[Redirect | None] = ContextVar("chronosd_redirect", default=None)


def patched_origin(origins: Sequence[object], method: str) -> object | None:
    """Returns the first `Function` in ``origins`` on which a test has patched ``method``, if any.

    Returns None if the current call comes from that patch, which must not be called again.
    """
    for origin in origins:
        if method in vars(origin):
            return None if _redirect_to(origin) else origin
    return None


@contextmanager
def redirected(origin: object, method: str, options: Mapping[str, Any]) -> Iterator[Callable[..., Any]]:
    """Yields a test's patch of ``origin``'s method. If the patch calls the real method, ``options`` apply."""
    token = _redirect.set(Redirect(origin, options, running_task.get()))
    try:
        yield vars(origin)[method]
    finally:
        _redirect.reset(token)


def options_in_effect(function: object, own: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns ``own``, or the options of ``using`` if a test's mock has forwarded the current call."""
    redirect = _redirect.get() and _redirect_to(function)
    return own if redirect is None else redirect.options


def _redirect_to(function: object) -> Redirect | None:
    redirect = _redirect.get()
    if redirect is not None and redirect.patched is function and redirect.task is running_task.get():
        return redirect
    return None
