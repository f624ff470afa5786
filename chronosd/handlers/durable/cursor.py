"""Encodes a cursor so that it is read back equal, although no type is declared for it.

The hash field ``cursor`` holds plain JSON. If the cursor has values of types that JSON lacks,
``cursor_types`` lists them as ``[path, type]``, innermost first: ``[[[0],"date"],[[],"tuple"]]`` for
``(date(2027, 3, 1), 7)``. The types come from a fixed table, so no name from Redis is ever imported. A cursor
with any other type, such as a dataclass, is read back as plain JSON.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path, PurePath
from typing import Any
from uuid import UUID

import orjson

from chronosd.broker.keys import Field
from chronosd.handlers.earlier_results import result_reader
from chronosd.values.differences import differences, is_equal
from chronosd.values.payload import decode_args, encode_json
from chronosd.values.payload_checks import COLLECTIONS
from chronosd.values.round_trip import is_first_warning

_log = logging.getLogger("chronosd.client")

_TYPES: dict[str, tuple[type, Callable[[Any], Any]]] = {
    "datetime": (datetime, datetime.fromisoformat),  # before date, its base class
    "date": (date, date.fromisoformat),
    "time": (time, time.fromisoformat),
    "timedelta": (timedelta, lambda text: result_reader(timedelta, "the cursor")(orjson.dumps(text))),
    "decimal": (Decimal, Decimal),
    "uuid": (UUID, UUID),
    "bytes": (bytes, lambda form: result_reader(bytes, "the cursor")(orjson.dumps(form))),
    "path": (PurePath, Path),
    "tuple": (tuple, tuple),
    "set": (set, set),
    "frozenset": (frozenset, frozenset),
    "deque": (deque, deque),
}
_JSON_SCALARS = frozenset((str, int, float, bool, type(None)))


def cursor_fields(value: Any, max_bytes: int, *, had_types: bool = False) -> dict[str, bytes]:
    """Encodes a value of ``task.cursor`` as hash fields. Raises InvalidTask or PayloadTooLarge.

    One field holds the JSON, and a second field lists any types that JSON lacks, such as dates. Pass
    ``had_types`` if an earlier cursor has left that second field, so that it is overwritten.
    """
    fields = {Field.CURSOR: encode_json(value, "cursor", max_bytes)}
    if had_types:
        fields[Field.CURSOR_TYPES] = b""
    if type(value) in _JSON_SCALARS or is_equal(value, decode_args(fields[Field.CURSOR])):
        return fields
    typed = fields | {Field.CURSOR_TYPES: orjson.dumps(list(_types_in(value, ())))}
    difference = next(differences(value, read_cursor(typed), Any), None)
    if difference is None:
        return typed
    if is_first_warning("cursor", value):
        _log.warning(
            "the cursor will be restored as plain JSON: cursor%s;"
            " to preserve its types, use only numbers, strings, dates, and tuples or dicts of these",
            difference,
        )
    return fields


def read_cursor(fields: Mapping[str, bytes]) -> Any:
    """Decodes the cursor from the fields of a task's hash; None if there is no cursor."""
    raw, types = fields.get(Field.CURSOR, b"null"), fields.get(Field.CURSOR_TYPES)
    if not types:
        return decode_args(raw)
    root = [decode_args(raw)]
    try:
        for path, name in orjson.loads(types):
            parent, key = root, 0
            for part in path:
                parent, key = parent[key], part
            parent[key] = _TYPES[name][1](parent[key])
    except Exception:  # the types are stale: an older version has stored another cursor since
        return decode_args(raw)
    return root[0]


def _types_in(value: Any, path: tuple[Any, ...]) -> Iterator[tuple[tuple[Any, ...], str]]:
    if isinstance(value, (dict, *COLLECTIONS)):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            if type(item) not in _JSON_SCALARS:
                yield from _types_in(item, (*path, key))
    for name, (kind, _) in _TYPES.items():
        if isinstance(value, kind):
            yield path, name
            return
