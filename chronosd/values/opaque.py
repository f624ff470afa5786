"""The opaque argument, in which a task carries the message of another task queue's library.

It is the last key of the payload, and only an adapter reads it. The other keys describe the call for people.
Listings and notifications leave it out, because it has the arguments that the application wants hidden.
"""

from __future__ import annotations

from typing import Any

OPAQUE = "chronosd:opaque"

_KEY = f',"{OPAQUE}":'
"""No JSON string contains it, because the quotes would be escaped."""


def has_opaque(payload: bytes) -> bool:
    """Whether encoded arguments have the key."""
    return _KEY.encode() in payload


def without_opaque(args: Any) -> Any:
    """Decoded arguments, as they are shown."""
    if isinstance(args, dict) and OPAQUE in args:
        return {name: value for name, value in args.items() if name != OPAQUE}
    return args


def before_opaque(start: str) -> str:
    """The beginning of encoded arguments, as it is shown."""
    return start.partition(_KEY)[0]
