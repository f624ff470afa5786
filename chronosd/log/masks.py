"""Applies the application's log formatters, which may mask secrets, to the lines of the daemon's log."""

import json
import logging
from collections.abc import Iterable, Iterator
from contextlib import suppress
from copy import copy
from typing import Any

from chronosd.log.formats import safe_repr

_PLAIN = logging.Formatter()
_OWN_FIELDS = ("event", "logger", "exc_info", "exception")


def as_formatted(
    event: dict[str, Any], record: logging.LogRecord, handlers: Iterable[logging.Handler]
) -> dict[str, Any]:
    """Returns a record's event, or the line of the first of ``handlers`` that hides a part of the event.

    A formatter that only arranges the record, as most do, thus leaves the event unchanged.
    """
    for handler in filter(_has_custom_format, _with_listeners(handlers)):
        with suppress(Exception):  # the formatter is the application's code
            line = handler.format(copy(record))
            if not all(_shows(line, text) for text in _texts(event, record, line)):
                return _event_of_line(line) | {"logger": record.name}
    return event


def _with_listeners(handlers: Iterable[logging.Handler]) -> Iterator[logging.Handler]:
    """Adds the handlers behind each ``QueueHandler`` that knows its listener, as after ``dictConfig``."""
    for handler in handlers:
        yield handler
        yield from getattr(getattr(handler, "listener", None), "handlers", ())


def _has_custom_format(handler: logging.Handler) -> bool:
    formatter = handler.formatter
    parts = (handler.format, formatter, formatter.format) if formatter else (handler.format,)
    return any(getattr(part, "__module__", "") != "logging" for part in parts)


def _texts(event: dict[str, Any], record: logging.LogRecord, line: str) -> list[str]:
    """Returns the lines of the message and the traceback, and each extra value that ``line`` names."""
    stack = _PLAIN.formatException(record.exc_info) if record.exc_info else record.exc_text or ""
    extras = (value for name, value in event.items() if name not in _OWN_FIELDS and name in line)
    return [
        *f"{record.message}\n{stack}".splitlines(),
        *(text for value in extras for text in _leaves(value)),
    ]


def _leaves(value: Any) -> list[str]:
    if isinstance(value, dict | list | tuple):
        return [
            text for item in (value.values() if isinstance(value, dict) else value) for text in _leaves(item)
        ]
    if value is None or isinstance(value, bool):
        return []
    return [value if isinstance(value, str) else safe_repr(value)]


def _shows(line: str, text: str) -> bool:
    text = text.strip()
    return text in line or any(json.dumps(text, ensure_ascii=flag)[1:-1] in line for flag in (True, False))


def _event_of_line(line: str) -> dict[str, Any]:
    """Converts a formatter's line into an event. A JSON object keeps its fields."""
    with suppress(ValueError):
        if isinstance(fields := json.loads(line), dict):
            if "exc_info" in fields:  # here it is the traceback's text
                fields["exception"] = fields.pop("exc_info")
            name = next((name for name in ("event", "message", "msg") if name in fields), None)
            return {"event": fields.pop(name, ""), **fields}
    return {"event": line}
