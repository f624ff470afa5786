"""Keeps the types that JSON lacks in a value without a declared type: a cursor, or a step's result.

The value is stored as plain JSON, and its types beside it, as ``[path, type]``, innermost first:
``[[[0],"date"],[[],"tuple"]]`` for ``(date(2027, 3, 1), 7)``. The types come from a fixed table, so no name
from Redis is ever imported. Any other type, such as a dataclass, is read back as plain JSON.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path, PurePath
from typing import Any
from uuid import UUID
from zlib import crc32

import orjson

from chronosd.broker.tasks.steps import note_field
from chronosd.handlers.earlier_results import result_reader
from chronosd.values.differences import is_equal
from chronosd.values.payload import decode_args
from chronosd.values.payload_checks import COLLECTIONS
from chronosd.values.round_trip import encode_unchecked

_TYPES: dict[str, tuple[type, Callable[[Any], Any]]] = {
    "datetime": (datetime, datetime.fromisoformat),  # before date, its base class
    "date": (date, date.fromisoformat),
    "time": (time, time.fromisoformat),
    "timedelta": (timedelta, lambda text: result_reader(timedelta, "the value")(orjson.dumps(text))),
    "decimal": (Decimal, Decimal),
    "uuid": (UUID, UUID),
    "bytes": (bytes, lambda form: result_reader(bytes, "the value")(orjson.dumps(form))),
    "path": (PurePath, Path),
    "tuple": (tuple, tuple),
    "set": (set, set),
    "frozenset": (frozenset, frozenset),
    "deque": (deque, deque),
}
_JSON_SCALARS = frozenset((str, int, float, bool, type(None)))


def types_of(value: Any, raw: bytes) -> list[tuple[tuple[Any, ...], str]] | None:
    """Returns the paths and names of the types to keep; None if the JSON ``raw`` equals ``value`` anyway."""
    if type(value) in _JSON_SCALARS or is_equal(value, decode_args(raw)):
        return None
    return list(_types_in(value, ()))


def restored(raw: bytes, types: Iterable[Any]) -> Any:
    """Decodes JSON, and restores the result of `types_of`. Returns plain JSON if those types do not fit."""
    root = [decode_args(raw)]
    try:
        for path, name in types:
            parent, key = root, 0
            for part in path:
                parent, key = parent[key], part
            parent[key] = _TYPES[name][1](parent[key])
    except Exception:  # the types are stale: an older version has stored another value since
        return decode_args(raw)
    return root[0]


def step_types_note(step: str, value: Any, raw: bytes) -> dict[str, bytes]:
    """Returns the hash field with the types in a step's result; empty if JSON has all of them.

    A set stays a sorted list. Its order would differ in another process, and so change the replay.
    """
    types = [found for found in types_of(value, raw) or () if found[1] not in ("set", "frozenset")]
    if not types:
        return {}
    # The checksum ties the note to this result, in case a crash separates their writes.
    return {note_field(f"types {step}"): orjson.dumps({"of": crc32(raw), "types": types}, str) + b"\n"}


def with_step_types(step: str, raw: bytes, value: Any, fields: Mapping[str, bytes]) -> Any:
    """Returns a step's result with the types of its `step_types_note`, or else ``value``, its plain form."""
    stored = fields.get(note_field(f"types {step}"))
    if stored and (note := orjson.loads(stored))["of"] == crc32(raw):
        return restored(raw, note["types"])
    return value


def _types_in(value: Any, path: tuple[Any, ...]) -> Iterator[tuple[tuple[Any, ...], str]]:
    if isinstance(value, (dict, *COLLECTIONS)):
        items = value
        if isinstance(value, set | frozenset):  # in the order in which `payload` writes a set
            items = sorted(value, key=lambda item: repr(decode_args(encode_unchecked(item))))
        for key, item in value.items() if isinstance(value, dict) else enumerate(items):
            if type(item) not in _JSON_SCALARS:
                yield from _types_in(item, (*path, key))
    for name, (kind, _) in _TYPES.items():
        if isinstance(value, kind):
            yield path, name
            return
