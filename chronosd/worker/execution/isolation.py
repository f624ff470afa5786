"""Gives each attempt its own context, so that no task sees the variables that another task has set.

A copy of a context shares its values with the original, which is enough for variables that are reassigned.
``decimal`` and Sentry instead change a mutable object in place, so those objects are copied too.
"""

from __future__ import annotations

import contextvars
import decimal
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from chronosd.task import Task


def context_factory() -> Callable[[], contextvars.Context]:
    """A function that returns independent copies of the context as it is now."""
    base = contextvars.copy_context()
    arithmetic = base.run(decimal.getcontext) if decimal.Context in map(type, base.values()) else None
    if arithmetic is None:
        return base.copy

    def copy() -> contextvars.Context:
        context = base.copy()
        context.run(decimal.setcontext, arithmetic.copy())
        return context

    return copy


def sentry() -> Any:
    """The module ``sentry_sdk``, version 2 or later, if the application has set it up; else None."""
    sdk: Any = sys.modules.get("sentry_sdk")
    return sdk if hasattr(sdk, "is_initialized") and sdk.is_initialized() else None


@contextmanager
def _scope(sdk: Any, task: Task[Any]) -> Iterator[None]:
    with sdk.isolation_scope() as scope:
        scope.clear_breadcrumbs()
        scope.set_new_propagation_context()
        scope.set_tag("chronosd.kind", task.kind)
        scope.set_context("chronosd", {"task_id": task.id, "queue": task.queue, "attempt": task.attempt})
        yield


def sentry_scope(task: Task[Any]) -> AbstractContextManager[None]:
    """A Sentry scope for one attempt, with a trace of its own; does nothing unless Sentry is set up."""
    sdk = sentry()
    return nullcontext() if sdk is None else _scope(sdk, task)
