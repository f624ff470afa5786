"""Finds the *masks* of a ``logging`` handler: its formatters and filters that may remove secrets.

They are never run here, so a mask is any code that could change a line's text.
"""

import logging

_TEXT_METHODS = ("format", "formatMessage", "formatException")


def masks_of(handler: logging.Handler) -> list[object]:
    """Returns the masks of a handler, and of the listener's handlers behind a ``QueueHandler``."""
    filters = [part for part in handler.filters if _is_custom(part) and not _is_debug_switch(part)]
    behind = getattr(getattr(handler, "listener", None), "handlers", ())  # `dictConfig` sets it
    own = [handler.formatter or handler] if has_custom_format(handler) else []
    return [*own, *filters, *(mask for other in behind for mask in masks_of(other))]


def has_custom_format(handler: logging.Handler) -> bool:
    """Whether other code than that of ``logging`` formats the message or the traceback."""
    methods = [getattr(handler.formatter, name, None) for name in _TEXT_METHODS]
    return any(map(_is_custom, filter(None, [handler.format, *methods])))


def is_switched_off(handler: logging.Handler) -> bool:
    """Whether Django's setting ``DEBUG`` makes a handler drop all records."""
    return any(
        _is_debug_switch(part) and not part.filter(None)  # type: ignore[union-attr, arg-type]
        for part in handler.filters
    )


def _is_debug_switch(part: object) -> bool:
    return f"{type(part).__module__}.{type(part).__name__}".startswith("django.utils.log.RequireDebug")


def _is_custom(part: object) -> bool:
    return str(getattr(part, "__module__", "")).partition(".")[0] not in ("logging", "chronosd")
