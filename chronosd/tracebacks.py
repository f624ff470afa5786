"""Shortens the text of a traceback, and omits the calls in libraries before those of the application.

It works on text, so that the log can shorten a task's stack further by the same rule.
"""

from __future__ import annotations

import os
import re
from itertools import groupby
from typing import NamedTuple

from chronosd.wording import counted

MAX_CALLS = 20

application_packages: set[str] = set()
"""The top-level packages that have handlers. They are the application's even if pip has installed them."""

_PART = re.compile(
    r'  File "(?P<path>.*)", line \d+, in .*(?:\n    .*)?|  \[(?P<omitted>\d{1,9}) calls? omitted\]|.+|^$',
    re.MULTILINE,
)
_INSTALLED = re.compile(r".*/(?:site|dist)-packages/([^/.]+)")
_GAP_BYTES = len("  [9999 calls omitted]\n")
_STANDARD_LIBRARY = (os.path.dirname(os.__file__) + os.sep, "<")  # also generated code, such as <string>
_OURS = os.path.dirname(os.path.abspath(__file__)) + os.sep


class _Part(NamedTuple):
    """A call, a note of omitted calls, or another line."""

    text: str
    path: str
    """Empty unless it is a call."""
    calls: int


def fit_traceback(text: str, most_bytes: int) -> str:
    """The traceback, or chain of tracebacks, with the calls that fit into ``most_bytes``.

    Other lines are never omitted, so the result is longer if they alone do not fit.
    """
    parts = [
        _Part(found[0], found["path"] or "", 1 if found["path"] else int(found["omitted"] or 0))
        for found in _PART.finditer(text)
    ]
    runs = groupby(range(len(parts)), lambda index: bool(parts[index].calls))
    stacks = [list(indexes) for has_calls, indexes in runs if has_calls]
    if len(text.encode()) <= most_bytes and sum(bool(part.path) for part in parts) <= MAX_CALLS:
        return text
    kept = {index for index, part in enumerate(parts) if not part.calls}
    room = most_bytes - sum(len(parts[index].text.encode()) + 1 for index in kept) - _GAP_BYTES * len(stacks)
    most_parts = len(kept) + MAX_CALLS
    for index in _by_importance(parts, stacks):
        size = len(parts[index].text.encode()) + 1 + _GAP_BYTES
        if size <= room and len(kept) < most_parts:
            kept.add(index)
            room -= size
    lines: list[str] = []
    for is_kept, indexes in groupby(range(len(parts)), kept.__contains__):
        if is_kept:
            lines += [parts[index].text for index in indexes]
        else:
            lines.append(f"  [{counted(sum(parts[index].calls for index in indexes), 'call')} omitted]")
    return "\n".join(lines)


def _by_importance(parts: list[_Part], stacks: list[list[int]]) -> list[int]:
    """The indexes of all calls. Within each group, the newest exception and the innermost call come first."""
    stacks = [[index for index in reversed(stack) if parts[index].path] for stack in reversed(stacks)]
    stacks = [stack for stack in stacks if stack]
    library = {index: _library(parts[index].path) for stack in stacks for index in stack}
    own = [[index for index in stack if not library[index]] for stack in stacks]
    innermost_own = [calls[0] for calls in own if calls]
    raising = [stack[0] for stack in stacks]
    # a recursion must not displace its callers
    distinct_own = _first_of_each({index: parts[index].text for calls in own for index in calls})
    # An installed package without handlers may be the application's too, most likely the one that it calls.
    last_of_libraries = _first_of_each(library)
    entered_at = innermost_own[0] if innermost_own else -1
    called = sorted(i for i in last_of_libraries if i > entered_at and library[i] not in ("", "python"))
    ordered = [*innermost_own[:1], *called[:1], *innermost_own, *raising[:1], *distinct_own]
    ordered += [*raising, *last_of_libraries, *library]
    return list(dict.fromkeys(ordered))


def _first_of_each(names: dict[int, str]) -> list[int]:
    first: dict[str, int] = {}
    for index, name in names.items():
        first.setdefault(name, index)
    return list(first.values())


def _library(path: str) -> str:
    """The name of the library that has this file; empty for a file of the application."""
    if path.startswith(_OURS):
        return "chronosd"
    if installed := _INSTALLED.match(path):
        return "" if installed[1] in application_packages else installed[1]
    return "python" if path.startswith(_STANDARD_LIBRARY) else ""
