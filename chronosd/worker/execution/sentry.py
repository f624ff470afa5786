"""Gives each attempt its own Sentry scope, and sends errors to Sentry. Never imports ``sentry_sdk``.

Sentry changes its scope in place, so a copy of the worker's context would not keep attempts apart.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from chronosd.task import Task


def scope(task: Task[Any]) -> AbstractContextManager[None]:
    """A scope for one attempt, with a trace of its own; does nothing unless Sentry is set up."""
    sdk = _sdk()
    return nullcontext() if sdk is None else _scope(sdk, task)


def capture(error: BaseException | None, template: str, args: tuple[object, ...]) -> None:
    """Sends an error that has been logged, unless Sentry makes an event of the log record."""
    sdk = _sdk()
    if sdk is None or sdk.VERSION.startswith("2."):
        return  # version 2 turns records into events; later versions do not by default
    if error is None:
        sdk.capture_message(template % args, "error")
    else:
        sdk.capture_exception(error)


def _sdk() -> Any:
    """The module ``sentry_sdk``, version 2 or later, if the application has set it up; else None."""
    sdk: Any = sys.modules.get("sentry_sdk")
    return sdk if hasattr(sdk, "is_initialized") and sdk.is_initialized() else None


@contextmanager
def _scope(sdk: Any, task: Task[Any]) -> Iterator[None]:
    with sdk.isolation_scope() as own:
        own.clear_breadcrumbs()
        own.set_new_propagation_context()
        own.set_tag("chronosd.kind", task.kind)
        own.set_context("chronosd", {"task_id": task.id, "queue": task.queue, "attempt": task.attempt})
        yield
