"""Warns of a field in a task's arguments that the handler's type does not declare, and so drops.

The task still runs: a type may declare only some fields, or have lost a field on purpose.

Parsing every payload a second time would be too slow for small tasks. Most payloads of a kind differ only in
their values, so a regular expression recognises those that have the same keys as a payload that was checked.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, Any

import orjson

from chronosd import log
from chronosd.handlers.dead_letter_args import letter_without
from chronosd.handlers.handler import Handler
from chronosd.wording import escaped, shortened

if TYPE_CHECKING:
    from chronosd.values.known_keys import KnownKeys
    from chronosd.values.written_form import WrittenForm

MAX_WARNINGS = 20
"""The maximum number of unknown fields to warn of for one kind. After that, the checks stop."""
LONG_BYTES = 16_384
_LONG_SHARE = 0.03
"""The maximum fraction of time that is spent checking a kind's payloads longer than `LONG_BYTES`.

Long payloads beyond that budget are not checked.
"""
_MAX_PATTERNS, _MAX_PATTERN_BYTES = 4, 4096
_MAX_NAME = 100

_log = log.get_logger("chronosd.worker")


def with_field_warnings(handler: Handler) -> Handler:
    """Returns a handler whose validator also warns of unknown fields in a task's arguments.

    By default, pydantic silently drops such fields. The handler is returned unchanged if none of its argument
    types relies on that default.
    """
    form = handler.args_form
    if form is None or not any(found.ignores_by_default for found in form.classes.values()):
        return handler
    return replace(handler, validate=_FieldCheck(handler, form).validate)


class _FieldCheck:
    """Validates the payloads of one kind, and warns of fields that the handler's type drops."""

    def __init__(self, handler: Handler, form: WrittenForm) -> None:
        self._kind, self._validate, self._form = handler.kind, handler.validate, form
        self._warned: set[str] = set()
        # An overlong pattern is replaced with an empty one, which matches no JSON but counts towards the
        # limit.
        self._patterns: list[bytes] = []
        """Regular expressions that match payloads with the same keys as an already checked payload.

        A matching payload needs no check. Only the kind's first `_MAX_PATTERNS` checked payloads get a
        pattern.
        """
        self._is_checked: Callable[[bytes], object] = lambda _: False
        self._next_long_at = 0.0

    def validate(self, payload: bytes) -> Any:
        args = self._validate(payload)
        if not self._is_checked(payload):
            self._check_if_affordable(payload)
        return args

    @cached_property
    def _known(self) -> KnownKeys | None:
        """The keys that the handler's argument types declare; None if the payloads are not to be checked.

        They are computed for the kind's first task, because doing so for all kinds would slow a worker's
        start.
        """
        from chronosd.values.known_keys import known_keys  # it imports pydantic

        try:
            return known_keys(self._form)
        except Exception:  # a type may build any schema, and a warning must not fail a task
            return None

    def _check_if_affordable(self, payload: bytes) -> None:
        if (known := self._known) is None:
            self._is_checked = lambda _: True
        elif len(payload) <= LONG_BYTES:
            self._check(payload, known)
        elif time.monotonic() >= self._next_long_at:
            began_s = time.thread_time()
            self._check(payload, known)
            self._next_long_at = time.monotonic() + (time.thread_time() - began_s) / _LONG_SHARE

    def _check(self, payload: bytes, known: KnownKeys) -> None:
        found: set[str] = set()
        with suppress(ValueError, RecursionError):  # pydantic accepts more JSON than orjson
            data = orjson.loads(payload)
            known.find_unknown(data, found)
            if len(self._patterns) < _MAX_PATTERNS:
                self._remember(data)
        if found and letter_without(payload, ()) is None:
            self._warn(found)

    def _remember(self, data: Any) -> None:
        from chronosd.values.known_keys import same_keys_pattern

        pattern = same_keys_pattern(data)
        self._patterns.append(pattern if len(pattern) <= _MAX_PATTERN_BYTES else b"")
        self._is_checked = re.compile(b"|".join(dict.fromkeys(self._patterns))).fullmatch

    def _warn(self, paths: set[str]) -> None:
        names = {shortened(path, _MAX_NAME) for path in paths} - self._warned
        for name in sorted(names)[: MAX_WARNINGS - len(self._warned)]:
            self._warned.add(name)
            _log.warning("unknown field ignored", kind=self._kind, field=escaped(name))
        if len(self._warned) == MAX_WARNINGS:
            self._is_checked = lambda _: True
