"""Handles the opaque argument, in which a task carries the original message of Celery, the adapted library.

It is the last key of the payload, and only an adapter reads it. The other keys describe the call for people.
Listings and notifications leave it out, because it has the arguments that the application wants hidden.

If the library has retried the task, the first key of the payload says how often. Such retries do not increase
chronosd's own count, ``retried``, which an adapter takes for the number of lost workers.
"""

from __future__ import annotations

import re
from typing import Any

OPAQUE = "chronosd:opaque"
RETRIES = "chronosd:retries"
SENT = "chronosd:sent"
"""A key in the result of a task with the header `FROM_FORM`. Its value is the new Celery task's id."""
FROM_FORM = "chronosd:form"
"""The header of a task with which the console's enqueue form starts a Celery task.

The console's task only sends Celery's message, and returns the new id. This is a header because chronosd
1.1.0 would reject an extra argument.
"""
CALL_FORM = '{"args": [...], "kwargs": {...}}'

_KEY = f',"{OPAQUE}":'
"""The text with which Celery's message begins in a task's JSON arguments.

A string value cannot contain this text, because its quotes would be escaped.
"""
_COUNT = re.compile(rf'\{{"{RETRIES}":(\d{{1,18}}),'.encode())


def has_opaque(payload: bytes) -> bool:
    """Whether encoded arguments contain the opaque argument, which holds an adapted library's message."""
    return _KEY.encode() in payload


def is_call(args: Any) -> bool:
    """Whether arguments describe a Celery call: ``{"args": [...], "kwargs": {...}}``."""
    return (
        isinstance(args, dict)
        and args.keys() <= {"args", "kwargs"}
        and isinstance(args.get("args", []), list)
        and isinstance(args.get("kwargs", {}), dict)
    )


def library_retries(payload: bytes) -> int:
    """Returns how often Celery has retried a task, as recorded at the start of the task's payload."""
    found = _COUNT.match(payload)
    return int(found[1]) if found else 0


def without_opaque(args: Any) -> Any:
    """Returns decoded arguments for display, without the adapted library's message and retry count."""
    if isinstance(args, dict) and OPAQUE in args:
        return {name: value for name, value in args.items() if name not in (OPAQUE, RETRIES)}
    return args


def before_opaque(start: str) -> str:
    """Prepares truncated JSON arguments for display: hides a Celery task's raw message and retries."""
    shown = start.partition(_KEY)[0]
    return "{" + shown.partition(",")[2] if shown.startswith(f'{{"{RETRIES}":') else shown
