"""The templates of all pages, and the filters with which they show numbers, times and texts.

Jinja escapes every value.
"""

from __future__ import annotations

import re
from datetime import datetime
from typing import TypeGuard

import jinja2

from chronosd.config.command_line import command, replace_unquoted
from chronosd.config.durations import span
from chronosd.config.shell_text import parts_of
from chronosd.web import TEMPLATES
from chronosd.wording import counted, shortened, worker_range

_MAX_NAME = 200
"""Characters of a name or an error in a list."""
_MAX_MESSAGE = 10_000
"""Generous, because a shortened command would lose its -c."""
_INVISIBLE = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u200b-\u200f\u202a-\u202e\u2066-\u2069]")
"""Characters that change how others are shown: a text could look like another one."""
_DAY_S = 86_400
_LATEST = 1e11
_EARLIEST = -6e10
"""Python's calendar begins with the year 1."""


def _is_time(at: float | None) -> TypeGuard[float]:
    """Whether people can be shown this time: any client can write one, also what is not a number."""
    return at is not None and _EARLIEST < at < _LATEST


def clock(at: float | None, now: float, *, seconds: bool = True) -> str:
    """A time as people say it, by the clock of this host: ``06:58``, ``yesterday, 21:40``, ``3 Mar 2027``."""
    if not _is_time(at):
        return "" if at is None else "unknown"
    then, today = datetime.fromtimestamp(at), datetime.fromtimestamp(now)
    days = (then.date() - today.date()).days
    time_of_day = f"{then:%H:%M:%S}" if seconds and abs(at - now) < 600 else f"{then:%H:%M}"
    if days == 0:
        return time_of_day
    if abs(days) == 1:
        return f"{'tomorrow' if days > 0 else 'yesterday'}, {time_of_day}"
    if abs(days) < 7:
        return f"{then:%A}, {time_of_day}"
    return f"{then.day} {then:%b}, {time_of_day}" if then.year == today.year else f"{then.day} {then:%b %Y}"


def since(at: float | None, now: float) -> str:
    """``2m ago`` or ``in 2m``, in one unit from ten of it on, so that it changes seldom."""
    if not _is_time(at):
        return ""
    seconds = int(abs(now - at))
    unit = next((unit for unit in (_DAY_S, 3600, 60) if seconds >= 10 * unit), 1)
    away = span(seconds // unit * unit)
    return f"{away} ago" if at <= now else f"in {away}"


def duration(seconds: float | None) -> str:
    """`span` for a value that may be unknown, or negative because two clocks differ."""
    return "" if seconds is None else span(max(seconds, 0))


def size(count: float) -> str:
    """Bytes for people: ``612 MiB``."""
    if count < 1 << 20:
        return f"{count / 1024:.0f} KiB" if count >= 1024 else f"{count:.0f} B"
    return f"{count / (1 << 20):.0f} MiB" if count < 1 << 30 else f"{count / (1 << 30):.1f} GiB"


def number(value: float) -> str:
    """``1,204``; with one decimal below 10, unless that is 0; ``<0.1`` for a tiny value."""
    if 0 < value < 0.05:
        return "<0.1"
    return f"{value:,.0f}" if value >= 10 else f"{value:.1f}".removesuffix(".0")


def cut(value: object, most: int = _MAX_NAME) -> str:
    """A name or a text of a task, at most so long, with invisible characters escaped."""
    return _INVISIBLE.sub(lambda found: ascii(found[0])[1:-1], shortened(str(value), most))


def code_parts(message: str) -> list[str]:
    """Text and code in turn, for a message with names in backticks. Quoted values are left as they are."""
    parts = replace_unquoted(cut(message, _MAX_MESSAGE), "`", "\0").split("\0")
    return parts if len(parts) % 2 else ["`".join(parts)]


def command_parts(remedy: str) -> list[str]:
    """Text and shell commands in turn. The text begins with a capital letter."""
    first, *rest = (cut(part, _MAX_MESSAGE) for part in parts_of(remedy))
    return [first[:1].upper() + first[1:], *rest]


def state_name(state: str) -> str:
    """The console's name for the state of a task."""
    return "dead letter" if state == "archived" else state


def count_name(state: str) -> str:
    """The console's name for all tasks in a state. Redis keeps waiting tasks in the state retry."""
    return {"archived": "dead letters", "retry": "retry or waiting"}.get(state, state)


templates = jinja2.Environment(
    loader=jinja2.DictLoader(TEMPLATES),
    autoescape=True,
    undefined=jinja2.StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
)
_FORMATS = (clock, code_parts, command_parts, counted, cut, duration, number, since, size, worker_range)
for _filter in (*_FORMATS, count_name, state_name):
    templates.filters[_filter.__name__] = _filter
templates.globals["command"] = command
