"""The last lines that an unsuccessful attempt has logged, as its task's hash keeps them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import orjson

MAX_LINES = 50
MAX_LINE = 1000
"""In characters."""
MAX_BYTES = 8 << 10
"""Of all lines as JSON."""


@dataclass(frozen=True, slots=True)
class LogLine:
    """A record of ``logging``, or an event of structlog."""

    at: float
    """Unix seconds by the worker's clock."""
    level: str
    """In lower case, such as ``info``."""
    logger: str
    """Empty if it has no name."""
    text: str
    """The message, its fields and its exception."""


@dataclass(frozen=True, slots=True)
class TaskLog:
    """The last lines that one attempt has logged."""

    attempt: int
    """Its number."""
    lines: tuple[LogLine, ...]
    """Oldest first."""
    omitted: int
    """How many lines it logged before these."""


def encode_log(attempt: int, lines: Sequence[LogLine], count: int) -> bytes:
    """The field's value, with the newest lines that fit. ``count`` is the number of all lines logged."""
    room = MAX_BYTES - len(orjson.dumps(TaskLog(attempt, (), count)))
    kept: list[LogLine] = []
    for line in reversed(lines):
        room -= len(orjson.dumps(line)) + 1
        if room < 0:
            break
        kept.append(replace(line, at=round(line.at, 3)))
    return orjson.dumps(TaskLog(attempt, tuple(reversed(kept)), max(count - len(kept), 0)))


def read_log(stored: Any) -> TaskLog | None:
    """The log in a hash field; None if it is missing or damaged."""
    try:
        found = orjson.loads(stored or b"")
        lines = tuple(
            LogLine(float(line["at"]), str(line["level"]), str(line["logger"]), str(line["text"]))
            for line in found["lines"]
        )
        return TaskLog(int(found["attempt"]), lines, int(found["omitted"]))
    except (ValueError, TypeError, KeyError):
        return None
