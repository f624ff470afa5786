"""The handlers of ``tests.bench.bytecodes``. They use nothing that any release lacks."""

import json
import sys
from collections import Counter
from pathlib import Path

import chronosd

_counts = Counter()


async def empty(task):
    pass


async def begin(task):
    """Counts from now on, in the thread of the event loop."""
    _start()


def bytecodes_of(function):
    """Counts one call, for a benchmark that has no worker."""
    _start()
    function()
    sys.settrace(None)
    return _counts.total()


def _start():
    _counts.clear()
    sys.settrace(_enter)


async def end(task):
    """Writes the counts by function to the file that the argument names."""
    sys.settrace(None)
    package, by_function = f"{Path(chronosd.__file__).parent}/", Counter()
    for (file, name), count in _counts.items():
        by_function[f"{file.removeprefix(package) if package in file else Path(file).name}:{name}"] += count
    Path(task.args).write_text(json.dumps({"package": package, "counts": by_function}))  # noqa: ASYNC240


def _enter(frame, event, argument):
    frame.f_trace, frame.f_trace_lines, frame.f_trace_opcodes = _count, False, True
    return _count


def _count(frame, event, argument):
    if event == "opcode":
        _counts[frame.f_code.co_filename, frame.f_code.co_qualname] += 1
    return _count
