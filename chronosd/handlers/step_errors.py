"""Remembers which calls of steps have raised or were cancelled, so that a replay takes the same path.

An error is stored for each call, because a loop may call a step again. When an attempt fails, the errors that
may have caused that are forgotten, and the retry calls their steps again. An error is *handled* once its
branch has gone on to another step or wait. It is then final, unless the attempt fails with this very error,
or with one that comes from no step.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
import zlib
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple, NoReturn

import orjson

from chronosd.broker.tasks.steps import FORGOTTEN, error_field, is_error_field
from chronosd.handlers.error_codec import encode_error, rebuild_error
from chronosd.handlers.outcome import describe
from chronosd.wording import shortened

_log = logging.getLogger("chronosd.worker")

MAX_ERROR_BYTES: Final = 64 * 1024
MAX_ERRORS_BYTES: Final = 512 * 1024
MAX_ERRORS: Final = 1000
"""Limits for one error, and for all of a task. They do not count towards the limit for results."""

_MAX_LINKS: Final = 5000
"""Causes and members of groups that are searched for the errors of steps."""


class Call(NamedTuple):
    """One call of a step or wait."""

    name: str
    field: str
    """Where its error is stored."""


@dataclass(slots=True)
class _Raised:
    """An exception that a step or wait has raised in this attempt, also in a replay."""

    field: str
    error: BaseException
    sort: Literal["error", "cancellation", "child"]
    branch: object
    is_replayed: bool = False
    is_handled: bool = False


class StepErrors:
    """The errors of the steps of one task. ``fields`` is what earlier attempts have stored."""

    def __init__(self, fields: Mapping[str, bytes]) -> None:
        self._stored = {
            name: raw for name, raw in fields.items() if is_error_field(name) and raw != FORGOTTEN
        }
        self._size = sum(map(len, self._stored.values()))
        self._counts: Counter[tuple[str, str]] = Counter()
        self._raised: list[_Raised] = []
        self._unhandled: list[_Raised] = []
        self._is_full = False
        self._repeated: set[str] = set()
        self.reopened: dict[str, bytes] = {}
        """`SubtaskFailed.reopened`, shared by all failed children: ``gather`` raises only one error."""

    def begin(self, name: str, outer_field: str) -> Call:
        """Counts a call. Those within another step count apart, because a replay may pass over that step."""
        scope = _scope(outer_field)
        self._counts[scope, name] += 1
        return Call(name, error_field(f"{scope}{self._counts[scope, name]}", name))

    def cancelled_after(self, call: Call) -> float | None:
        """For how many seconds the call had run when an earlier attempt cancelled it; None if none has."""
        after_s: float | None = self._form(call).get("cancelled_after")
        return after_s

    def replay(self, call: Call, repeat: Callable[[Call, bytes], NoReturn]) -> None:
        """Raises the error that an earlier attempt got from this call, if there is one.

        Args:
            repeat: ends the attempt so that the next one calls the step again. It gets the value to store.
        """
        form = self._form(call)
        if form.get("repeats"):
            self._repeated.add(call.field)
            _warn_of_repetition(call, form["error"], form["repeats"])
        if "raised" not in form:
            return

        def missing(what: str) -> NoReturn:
            marked = {"error": form["error"], "repeats": f"the handler uses {what}, which is not stored"}
            repeat(call, _encoded(marked))

        def warn(kind: str) -> None:
            _log.warning(
                "step %r: its error is replayed without the class %s, which is gone", call.name, kind
            )

        try:
            error = rebuild_error(form["raised"], missing, warn)
        except Exception as problem:
            _warn_of_repetition(call, form["error"], f"its class cannot be rebuilt ({describe(problem)})")
            return
        self._note(_Raised(call.field, error, "error", _current_branch(), is_replayed=True))
        raise error

    def _form(self, call: Call) -> dict[str, Any]:
        raw = self._stored.get(call.field)
        return {} if raw is None else dict(orjson.loads(raw))

    def record(self, call: Call, error: Exception) -> bytes | None:
        """Notes what a step has raised, and returns the value to store for it, if any."""
        self._note(_Raised(call.field, error, "error", _current_branch()))
        if call.field in self._repeated:
            return None
        text = shortened(describe(error), 500)
        try:
            raw = _encoded({"error": text, "raised": encode_error(error)})
        except Exception as problem:
            raw = _encoded({"error": text, "repeats": f"it cannot be stored ({describe(problem)})"})
        if len(raw) > MAX_ERROR_BYTES:
            raw = _encoded({"error": text, "repeats": f"it is larger than {MAX_ERROR_BYTES >> 10} KiB"})
        return self._admitted(call, raw)

    def record_cancellation(self, call: Call, error: BaseException, after_s: float) -> bytes | None:
        """Like `record`, for a step or wait that the handler has cancelled."""
        self._note(_Raised(call.field, error, "cancellation", _current_branch()))
        if self.cancelled_after(call) is not None:
            return None
        return self._admitted(call, _encoded({"error": "cancelled", "cancelled_after": round(after_s, 3)}))

    def record_child(self, field: str, error: BaseException, reopened: bytes) -> None:
        """Notes the failure of a child, which its wait stores. A rerun waits again unless it is handled."""
        self.reopened[field] = reopened
        self._note(_Raised(field, error, "child", _current_branch()))

    def _note(self, raised: _Raised) -> None:
        if len(self._raised) < 2 * MAX_ERRORS:
            self._raised.append(raised)
            self._unhandled.append(raised)

    def _admitted(self, call: Call, raw: bytes) -> bytes | None:
        size = self._size + len(raw) - len(self._stored.get(call.field, b""))
        if size <= MAX_ERRORS_BYTES and len(self._stored) < MAX_ERRORS:
            self._stored[call.field], self._size = raw, size
            return raw
        if not self._is_full:
            _log.warning(
                "step %r: the task has too many errors to store more; after a wait or a crash, steps that"
                " fail from now on are called again; catch expected errors within the step",
                call.name,
            )
        self._is_full = True
        return None

    def discard(self, call: Call) -> bool:
        """Drops what is stored for a call that has succeeded after all; False if nothing is."""
        raw = self._stored.pop(call.field, b"")
        self._size -= len(raw)
        return bool(raw)

    def note_progress(self, root: object) -> None:
        """The current branch has finished a step or reached a wait, so it has handled its errors.

        The handler's own branch, ``root``, has also got those of finished branches, as from ``gather``.
        """
        if not self._unhandled:
            return
        branch, in_hand = _current_branch(), {id(one) for one in _linked(sys.exception(), stop_at=())}
        collects = branch is root and not any(id(one.error) in in_hand for one in self._raised)
        for raised in list(self._unhandled):
            is_collected = collects and _has_ended(raised.branch)
            if raised.branch == branch or id(raised.error) in in_hand or is_collected:
                raised.is_handled = True
                self.reopened.pop(raised.field, None)
        self._unhandled = [one for one in self._unhandled if not one.is_handled]

    def forget(self, error: BaseException | None) -> dict[str, bytes]:
        """The fields to store for an attempt that fails with ``error``; None if it has timed out."""
        known = {id(one.error) for one in self._raised if one.sort != "cancellation"}
        fatal = known & {id(one) for one in _linked(error, stop_at=known)}
        keeps_handled = error is None or bool(fatal)
        fields: list[str] = []
        has_kept = has_forgotten = False
        for raised in self._raised:
            is_kept = raised.is_handled and keeps_handled and id(raised.error) not in fatal
            if raised.sort == "cancellation":  # it recurs only if its reason does
                is_kept = not has_forgotten and (is_kept or has_kept)
            else:
                is_kept = raised.is_handled if raised.sort == "child" else is_kept
                has_kept, has_forgotten = has_kept or is_kept, has_forgotten or not is_kept
            if not is_kept:
                fields += [raised.field, *(self._within(raised.field) if raised.is_replayed else ())]
        return {field: FORGOTTEN for field in fields if field in self._stored}

    def _within(self, outer_field: str) -> Iterator[str]:
        prefix = error_field(_scope(outer_field), "").rstrip()
        for field in list(self._stored):
            if field.startswith(prefix):
                yield field
                yield from self._within(field)


def _scope(outer_field: str) -> str:
    return f"{zlib.crc32(outer_field.encode()):x}." if outer_field else ""


def _encoded(form: dict[str, Any]) -> bytes:
    return orjson.dumps(form) + b"\n"


def _warn_of_repetition(call: Call, error: str, reason: str) -> None:
    _log.warning(
        "step %r is called again, because its error cannot be replayed: %s; catch the error within the step"
        " and return a value instead (the error was %s)",
        call.name,
        reason,
        error,
    )


def _linked(error: BaseException | None, stop_at: Collection[int]) -> Iterator[BaseException]:
    """An exception, what it was raised from or with, and members of groups; not past ``stop_at`` ids."""
    waiting, seen = [error], set[int]()
    while waiting and len(seen) < _MAX_LINKS:
        one = waiting.pop()
        if one is None or id(one) in seen:
            continue
        seen.add(id(one))
        yield one
        if id(one) not in stop_at:
            waiting.append(one.__context__ if one.__cause__ is None else one.__cause__)
            waiting += one.exceptions if isinstance(one, BaseExceptionGroup) else ()
            waiting += [held for held in one.args if isinstance(held, BaseException)]


def _current_branch() -> object:
    """The asyncio task that runs, or else the thread."""
    try:
        return asyncio.current_task()
    except RuntimeError:
        return threading.current_thread()


def _has_ended(branch: object) -> bool:
    return not isinstance(branch, asyncio.Task) or branch.done()
