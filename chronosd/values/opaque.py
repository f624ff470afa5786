"""The opaque argument, in which a task carries the message of another task queue's library.

It is the last key of the payload, and only an adapter reads it. The other keys describe the call for people.
Listings and notifications leave it out, because it has the arguments that the application wants hidden.

If the library has retried the task, the first key of the payload says how often. The message's own count,
``retried``, stays at zero: an adapter takes it for the number of lost workers.
"""

from __future__ import annotations

import re
from typing import Any

OPAQUE = "chronosd:opaque"
RETRIES = "chronosd:retries"
SENT = "chronosd:sent"
"""In the result of a task that had no message, and has only sent one: the id of the library's task."""
FROM_FORM = "chronosd:form"
"""The header with which the console asks for that result. 1.1.0 would reject a further argument."""
CALL_FORM = '{"args": [...], "kwargs": {...}}'

_KEY = f',"{OPAQUE}":'
"""No JSON string contains it, because the quotes would be escaped."""
_COUNT = re.compile(rf'\{{"{RETRIES}":(\d{{1,18}}),'.encode())


def has_opaque(payload: bytes) -> bool:
    """Whether encoded arguments have the key."""
    return _KEY.encode() in payload


def is_call(args: Any) -> bool:
    """Whether decoded arguments have `CALL_FORM`, from which an adapter makes a message."""
    return (
        isinstance(args, dict)
        and args.keys() <= {"args", "kwargs"}
        and isinstance(args.get("args", []), list)
        and isinstance(args.get("kwargs", {}), dict)
    )


def library_retries(payload: bytes) -> int:
    """How often the library has retried the task. The beginning of the encoded arguments suffices."""
    found = _COUNT.match(payload)
    return int(found[1]) if found else 0


def without_opaque(args: Any) -> Any:
    """Decoded arguments, as they are shown."""
    if isinstance(args, dict) and OPAQUE in args:
        return {name: value for name, value in args.items() if name not in (OPAQUE, RETRIES)}
    return args


def before_opaque(start: str) -> str:
    """The beginning of encoded arguments, as it is shown."""
    shown = start.partition(_KEY)[0]
    return "{" + shown.partition(",")[2] if shown.startswith(f'{{"{RETRIES}":') else shown
