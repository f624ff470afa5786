"""Marks the arguments that a caller did not pass, so that a worker with other code can ignore them.

A payload includes the producer's defaults, so that equal calls have equal hashes. The field ``defaults`` of
the task's hash has a *mark* for each such argument, separated by spaces. In a single task, the mark is the
parameter's name.

All tasks of a workflow share the field, as they share the headers, because a successor is stored from the
message and the context of the previous task. In a workflow, a mark is therefore ``name=checksum``. The
checksum covers the kind and the value, so the mark applies neither to another function nor to a call that has
passed another value.
"""

from __future__ import annotations

import json  # not orjson, which would round large integers
from binascii import crc32
from collections.abc import Collection, Iterable
from typing import Any


def workflow_marks(kind: str, payload: bytes, marks: str) -> frozenset[str]:
    """Returns ``name=checksum`` for each argument of a workflow's task that was left to its default.

    ``marks`` has the names of these arguments, separated by spaces. The checksum covers the kind and the
    default value, so that the string does not apply to other calls in the workflow.
    """
    arguments = json.loads(payload) if marks else {}
    names = arguments.keys() & marks.split()
    return frozenset(_workflow_mark(kind, name, arguments[name]) for name in names)


def joined(marks: Iterable[frozenset[str]]) -> str:
    """Joins the `workflow_marks` of a workflow's tasks into the value of the hash field ``defaults``."""
    return " ".join(sorted(frozenset().union(*marks)))


def without_marked(kind: str, payload: bytes, marks: str, names: Collection[str]) -> bytes | None:
    """Removes from a payload each argument in ``names`` that is only a default of the producer.

    ``marks`` lists the arguments that the caller did not pass. Returns None if nothing was removed.
    """
    try:
        arguments = dict(json.loads(payload))
    except (ValueError, TypeError, RecursionError):  # any program may write to Redis
        return None
    marked = set(marks.split())
    kept = {
        name: value
        for name, value in arguments.items()
        if name not in names or marked.isdisjoint((name, _workflow_mark(kind, name, value)))
    }
    return json.dumps(kept).encode() if len(kept) < len(arguments) else None


def _workflow_mark(kind: str, name: str, value: Any) -> str:
    return f"{name}={crc32(json.dumps([kind, value]).encode()):08x}"
