"""Replaces a Flask application context that the application has left pushed with one for each attempt.

Attempts would inherit it with their copy of the worker's context, and share all that belongs to it: ``g``,
and the session of Flask-SQLAlchemy, so that one task commits what another is about to roll back.

Flask is never imported here. An application that has not imported it has pushed no context.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from chronosd import log
from chronosd.handlers.outcome import describe

_log = log.get_logger("chronosd.worker")


@dataclass(slots=True)
class _Attempt:
    own: Any
    inherited: Any
    error: BaseException | None = None
    is_ending: bool = False


_attempt: ContextVar[_Attempt | None] = ContextVar("chronosd_flask_attempt", default=None)


def push() -> None:
    """Begins an attempt's own context, with what the inherited ``g`` holds. Raises what receivers raise."""
    inherited = _current()
    if inherited is None:
        return
    app = inherited.app
    for index, teardown in enumerate(app.teardown_appcontext_funcs):
        if not isinstance(teardown, _Teardown):
            app.teardown_appcontext_funcs[index] = _Teardown(app, teardown)
    own = app.app_context()
    vars(own.g).update(vars(inherited.g))
    _attempt.set(_Attempt(own, inherited))
    own.push()


def note_error(error: BaseException) -> None:
    """Keeps what the attempt has raised for the teardown functions."""
    if (attempt := _attempt.get()) is not None:
        attempt.error = error


def pop() -> None:
    """Ends the context that `push` began, if any. An error of a teardown function is only logged."""
    if (attempt := _attempt.get()) is None:
        return
    own_values = vars(attempt.own.g)
    for name, value in list(vars(attempt.inherited.g).items()):
        if own_values.get(name) is value and not isinstance(value, str | bytes | int | float | None):
            del own_values[name]  # a teardown function would close it, and later attempts need it
    attempt.is_ending = True
    try:
        while (context := _current()) is not attempt.inherited:  # also those that the handler has left pushed
            context.pop(attempt.error)
    except BaseException as failure:
        _log_failure(failure)
    _attempt.set(None)  # the error's traceback refers to this context


def _current() -> Any:
    """The innermost application context; None if there is none."""
    proxy: Any = getattr(sys.modules.get("flask.globals"), "app_ctx", None)
    return proxy._get_current_object() if proxy else None


@dataclass(frozen=True, slots=True)
class _Teardown:
    """A teardown function whose error, at the end of an attempt, does not skip the functions after it.

    Flask-SQLAlchemy keeps sessions by the ``id()`` of their context: a later attempt would find a session
    that was not removed.
    """

    app: Any
    func: Callable[[BaseException | None], Any]

    def __call__(self, error: BaseException | None) -> None:
        try:
            self.app.ensure_sync(self.func)(error)
        except BaseException as failure:
            if (attempt := _attempt.get()) is None or not attempt.is_ending:
                raise
            _log_failure(failure)


def _log_failure(failure: BaseException) -> None:
    _log.error("flask teardown failed", error=describe(failure), exc_info=failure)
