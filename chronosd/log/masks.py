"""Finds the *masks* of a ``logging`` handler: its formatters and filters that may remove secrets.

They are never run here, so a mask is any code that could change a line's text.
"""

import logging
import sys
from collections.abc import Iterable

_TEXT_METHODS = ("format", "formatMessage", "formatException")


def masks_of(handler: logging.Handler, level: int = sys.maxsize) -> list[object]:
    """Returns the masks of a handler, and of the listener's handlers behind a ``QueueHandler``.

    A filter counts only if its handler takes records of this level.
    """
    filters = handler.filters if level >= handler.level else []
    filters = [part for part in filters if _is_custom(part) and not _is_debug_switch(part)]
    behind = getattr(getattr(handler, "listener", None), "handlers", ())  # `dictConfig` sets it
    own = [handler.formatter or handler] if has_custom_format(handler) else []
    return [*own, *filters, *(mask for other in behind for mask in masks_of(other, level))]


def bypassed(
    handler: logging.Handler, level: int, others: Iterable[logging.Handler]
) -> logging.Handler | None:
    """Returns the first of ``others`` with a mask for this level that ``handler`` lacks, if any."""
    for other in others:
        if other is not handler and any(mask not in masks_of(handler) for mask in masks_of(other, level)):
            return other
    return None


def has_custom_format(handler: logging.Handler) -> bool:
    """Whether other code than that of ``logging`` formats the message or the traceback."""
    for name in _TEXT_METHODS:
        method = getattr(handler.formatter, name, None)
        if method and _is_custom(method):
            return True
    return _is_custom(handler.format)


def is_switched_off(handler: logging.Handler) -> bool:
    """Whether Django's setting ``DEBUG`` makes a handler drop all records."""
    return bool(handler.filters) and any(
        _is_debug_switch(part) and not part.filter(None)  # type: ignore[union-attr, arg-type]
        for part in handler.filters
    )


def _is_debug_switch(part: object) -> bool:
    return f"{type(part).__module__}.{type(part).__name__}".startswith("django.utils.log.RequireDebug")


def _is_custom(part: object) -> bool:
    module = getattr(part, "__module__", "")
    return module != "logging" and str(module).partition(".")[0] not in ("logging", "chronosd")
