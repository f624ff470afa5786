"""Gives each attempt its own context, so that no task sees the variables that another task has set.

A copy of a context shares its values with the original, which is enough for variables that are reassigned.
``decimal`` instead changes a mutable object in place, so that object is copied too.
"""

from __future__ import annotations

import contextvars
import decimal
from collections.abc import Callable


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
