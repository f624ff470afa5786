"""Remembers which calls of steps have raised or were cancelled, so that a replay takes the same path.

An error is stored for each call, because a loop may call a step again. When an attempt fails, the errors that
may have caused that are forgotten, and the retry calls their steps again. An error is *handled* once its
branch has gone on to another step or wait. It is then final, unless the attempt fails with this very error,
or with one that comes from no step. An error is *acted on* if a step or child has begun in its ``except`` or
``finally`` block. Other handled errors are *collected*: if the handler raises one, all of the same loop
are retried. The others stay, since the handler may have reacted to them outside that block.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
import weakref
import zlib
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from itertools import takewhile
from traceback import walk_tb
from types import FrameType, FunctionType
from typing import Any, Final, Literal, NamedTuple, NoReturn

import orjson

from chronosd.broker.tasks.steps import FORGOTTEN, error_field, is_error_field, is_note_field, note_field
from chronosd.handlers.durable.clean_up import is_cancellation
from chronosd.handlers.durable.error_codec import encode_error, rebuild_error
from chronosd.handlers.frames import is_of_handlers
from chronosd.handlers.outcome import describe
from chronosd.wording import shortened

_log = logging.getLogger("chronosd.worker")

MAX_ERROR_BYTES: Final = 64 * 1024
MAX_ERRORS_BYTES: Final = 2 * 1024 * 1024
MAX_ERRORS: Final = 1000
"""Limits for one error, and for all of a task. They do not count towards the limit for results."""

_BODIES_BYTES: Final = MAX_ERRORS_BYTES // 4
_DETAILS_BYTES: Final = MAX_ERRORS_BYTES // 2
"""Beyond these totals, errors lose their long bodies, and then stacks and long strings, so that more fit."""

_WARNED: Final = note_field("warned")
_ACTED_ON: Final = b'{"acted":true}\n'
"""Like `FORGOTTEN`, for an error that the handler has or may have acted on."""

_MAX_LINKS: Final = 5000
"""Causes and members of groups that are searched for the errors of steps."""

_MAX_LINES: Final = 6
"""Callers that tell call sites apart, since an application may make all its steps through one helper."""


class Call(NamedTuple):
    """One call of a step or wait."""

    name: str
    field: str
    """Where its error is stored."""


_Origin = Literal["error", "cancellation", "child"]


@dataclass(slots=True, eq=False)
class _Raised:
    """An exception that a step or wait has raised in this attempt, also in a replay."""

    field: str
    source: object
    """The `Call`, or the failure of a child. Other errors are not kept, because their frames may be large."""
    origin: _Origin
    branch: weakref.ref[object]
    call_site: Hashable
    """The `call_site_of` its step."""
    number: int
    """How many exceptions this attempt had noted before it."""
    is_replayed: bool = False
    is_handled: bool = False
    is_acted_on: bool = False


_failed_child: ContextVar[_Raised | None] = ContextVar("chronosd_failed_child", default=None)
"""The latest failure of a child in this branch. Branches that it starts afterwards inherit the value."""


class StepErrors:
    """The errors of the steps of one task. ``fields`` is what earlier attempts have stored."""

    def __init__(self, fields: Mapping[str, bytes]) -> None:
        own = {name: raw for name, raw in fields.items() if is_error_field(name) and not is_note_field(name)}
        self._stored = {name: raw for name, raw in own.items() if raw not in (FORGOTTEN, _ACTED_ON)}
        self._acted_on = {name for name, raw in own.items() if raw == _ACTED_ON}
        self._size = sum(map(len, self._stored.values()))
        self._counts: Counter[tuple[str, str]] = Counter()
        self._raised: dict[int, _Raised] = {}
        """By the id of its source."""
        self._unhandled: list[_Raised] = []
        self._latest: tuple[BaseException, Call] | None = None
        """This error is recognised even if the handler drops its traceback."""
        self._begun: dict[Hashable, int] = {}
        """By `call_site_of`, how many exceptions were noted when its latest step began. None is a child."""
        self._is_full = False
        self._has_warned = _WARNED in fields
        self._repeated: set[str] = set()
        self._reached: set[str] = set()
        """The calls with stored errors that this attempt has made."""
        self._abandoned: set[str] = set()
        self.reopened: dict[str, bytes] = {}
        """`SubtaskFailed.reopened`, shared by all failed children: ``gather`` raises only one error."""

    def begin(self, name: str, outer_field: str) -> Call:
        """Counts a call. Those within another step count apart, because a replay may pass over that step."""
        scope = scope_within(outer_field)
        self._counts[scope, name] += 1
        return Call(name, error_field(f"{scope}{self._counts[scope, name]}", name))

    def turns(self) -> Iterator[tuple[int, Call]]:
        """The numbers of the stored errors of concurrent calls: see
        `chronosd.handlers.durable.replay_order`."""
        for field, raw in list(self._stored.items()):
            if number := orjson.loads(raw).get("turn"):
                yield number, Call(field.partition(" ")[2], field)

    def past(self, call: Call) -> Literal["ended", "repeated", "cancelled"] | None:
        """How the stored error of a call affects its turn; None if it has no stored error."""
        if not (form := self._form(call.field)):
            return None
        return "ended" if "raised" in form else "cancelled" if "cancelled_after" in form else "repeated"

    def cancelled_after(self, call: Call) -> float | None:
        """For how many seconds the call had run when an earlier attempt cancelled it; None if none has."""
        after_s: float | None = self._form(call.field).get("cancelled_after")
        return after_s

    def replay(self, call: Call, call_site: Hashable, repeat: Callable[[Call, bytes], NoReturn]) -> None:
        """Raises the error that an earlier attempt got from this call, if there is one.

        Args:
            call_site: the `call_site_of` the step.
            repeat: ends the attempt so that the next one calls the step again. It gets the value to store.
        """
        form = self._form(call.field)
        if form:
            self._reached.add(call.field)
        if form.get("repeats"):
            self._repeat(call, form["error"], form["repeats"])
        if "raised" not in form:
            return

        def missing(what: str) -> NoReturn:
            kept = {key: value for key, value in self._form(call.field).items() if key != "raised"}
            repeat(call, _encoded(kept | {"repeats": f"the handler uses {what}, which is not stored"}))

        def warn(kind: str) -> None:
            _log.warning(
                "step %r: its error is replayed without the class %s, which is gone", call.name, kind
            )

        try:
            error = rebuild_error(form["raised"], missing, warn)
        except Exception as problem:
            self._repeat(call, form["error"], f"its class cannot be rebuilt ({describe(problem)})")
            return
        self._note(call.field, call, "error", call_site, is_replayed=True)
        self._latest = error, call
        raise error

    def _repeat(self, call: Call, error: str, reason: str) -> None:
        self._repeated.add(call.field)
        _log.warning(
            "step %r is called again, because its error cannot be replayed: %s; catch the error within the"
            " step and return a value instead (the error was %s)",
            *(call.name, reason, error),
        )

    def warn_if_acted_on(self, call: Call) -> dict[str, bytes]:
        """For a step that is about to be called. Warns once per task, and returns the fields to store."""
        if self._has_warned or call.field not in self._acted_on:
            return {}
        self._has_warned = True
        _log.warning(
            "step %r is called again, although an earlier attempt has run another step or a child, perhaps"
            " in reaction to its error; if that error is final, catch it within the step and return a value"
            " instead; if a `finally` or `with` block has released something that the step needs, run its"
            " work as a child with task.run, which retries inside the block",
            call.name,
        )
        return {_WARNED: FORGOTTEN}

    def has_left_path(self, call: Call) -> bool:
        """For a call that has succeeded: whether it replaces an error that the handler has acted on.

        A handler that makes the same call again after such an error polls, and only gets its result sooner.
        """
        form = self._form(call.field) if call.field in self._repeated else {}
        if not form.get("acted"):
            return False
        for field in self._stored.keys() - {call.field}:
            other = self._form(field)
            is_same_call = field.partition(" ")[2] == call.name or other.get("call", 0) == form.get("call")
            is_same_error = other.get("acted") and other["error"] == form["error"]
            if is_same_call and (is_same_error or field not in self._reached):
                return False
        return True

    def _form(self, field: str) -> dict[str, Any]:
        raw = self._stored.get(field)
        return {} if raw is None else dict(orjson.loads(raw))

    def record(
        self, call: Call, error: Exception, call_site: Hashable, turn: int, called: int
    ) -> bytes | None:
        """Notes what a step has raised, and returns the value to store for it, if any.

        Args:
            call_site: the `call_site_of` the step.
            turn: its number among concurrent outcomes, or 0.
            called: the `fingerprint` of the call.
        """
        self._note(call.field, call, "error", call_site)
        self._latest = error, call
        if call.field in self._repeated:
            return None
        facts = {"turn": turn, "call": called}
        form = {"error": shortened(describe(error), 500)} | {key: fact for key, fact in facts.items() if fact}
        try:
            raw = self._with_error(form, error)
        except Exception as problem:
            raw = _encoded(form | {"repeats": f"it cannot be stored ({describe(problem)})"})
        if len(raw) > MAX_ERROR_BYTES:
            raw = _encoded(form | {"repeats": f"it is larger than {MAX_ERROR_BYTES >> 10} KiB"})
        return self._admitted(call, raw)

    def _with_error(self, form: dict[str, Any], error: Exception) -> bytes:
        """The value to store, with as much of the error as there is room for."""
        for with_bodies, limit in ((True, _BODIES_BYTES), (False, _DETAILS_BYTES)):
            raw = _encoded(form | {"raised": encode_error(error, with_details=True, with_bodies=with_bodies)})
            if len(raw) <= MAX_ERROR_BYTES and self._size + len(raw) <= limit:
                return raw
        return _encoded(form | {"raised": encode_error(error, with_details=False, with_bodies=False)})

    def record_cancellation(self, call: Call, after_s: float) -> bytes | None:
        """Like `record`, for a step or wait that the handler has cancelled."""
        self._note(call.field, call, "cancellation")
        if self.cancelled_after(call) is not None:
            return None
        return self._admitted(call, _encoded({"error": "cancelled", "cancelled_after": round(after_s, 3)}))

    def note_abandoned(self, name: str) -> None:
        """The handler has gone on without the child of this cancelled wait."""
        self._abandoned.add(name)

    def record_child(self, field: str, error: BaseException, reopened: bytes) -> None:
        """Notes the failure of a child, which its wait stores. A rerun waits again unless it is handled."""
        self.reopened[field] = reopened
        self._note(field, error, "child")
        _failed_child.set(self._raised.get(id(error)))

    def _note(
        self,
        field: str,
        source: object,
        origin: _Origin,
        call_site: Hashable = None,
        *,
        is_replayed: bool = False,
    ) -> None:
        if len(self._raised) < 2 * MAX_ERRORS:
            self._raised.pop(id(source), None)  # an error that was cancelled before its turn
            branch = weakref.ref(_current_branch())
            raised = _Raised(field, source, origin, branch, call_site, len(self._raised), is_replayed)
            self._raised[id(source)] = raised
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

    def note_reaction(self, call_site: Hashable) -> dict[str, bytes]:
        """A step or child begins. Returns the fields that mark the errors in hand as acted on."""
        if not self._raised:
            return {}
        self._begun[call_site] = len(self._raised)
        fields = {}
        for raised in self._in_hand():
            if raised.origin == "child":  # the step may end in another branch, as with ``gather``
                self._note_handled(raised)
            elif raised.origin == "error" and not raised.is_acted_on:
                raised.is_acted_on = True
                if (form := self._form(raised.field)) and "acted" not in form:
                    raw = _encoded(form | {"acted": True})
                    self._size += len(raw) - len(self._stored[raised.field])
                    fields[raised.field] = self._stored[raised.field] = raw
        return fields

    def note_progress(self, root: object) -> None:
        """The current branch has finished a step or reached a wait, so it has handled its errors.

        The handler's own branch, ``root``, has also got those of finished branches, as from ``gather``.
        """
        if not self._unhandled:
            return
        branch, in_hand = _current_branch(), self._in_hand()
        collects = branch is root and not in_hand
        for raised in list(self._unhandled):
            is_own = raised.branch() is branch or raised is _failed_child.get()
            if is_own or raised in in_hand or (collects and _has_ended(raised.branch())):
                self._note_handled(raised)
        self._unhandled = [failure for failure in self._unhandled if not failure.is_handled]

    def _note_handled(self, raised: _Raised) -> None:
        raised.is_handled = True
        self.reopened.pop(raised.field, None)

    def _in_hand(self) -> set[_Raised]:
        """The errors that are being handled in an ``except`` or ``finally`` block."""
        errors = _linked(sys.exception(), lambda _: False) if self._raised else ()
        return {raised for error in errors for raised in self._origins(error)}

    def _origins(self, error: BaseException) -> list[_Raised]:
        """The steps and waits that have raised an exception. Their frames in its traceback have the calls."""
        frames = (frame for frame, _ in walk_tb(error.__traceback__))
        sources = [frame.f_locals.get("call") for frame in frames if is_of_handlers(frame)]
        latest = self._latest
        sources += [error, latest[1]] if latest and latest[0] is error else [error]
        return [self._raised[id(source)] for source in sources if id(source) in self._raised]

    def _failures(self, error: BaseException) -> list[_Raised]:
        return [raised for raised in self._origins(error) if raised.origin != "cancellation"]

    def failures_behind(self, error: BaseException) -> list[BaseException]:
        """The errors of steps and children that have led to an exception, since the latest cancellation."""
        causes = _linked(error, lambda cause: is_cancellation(cause) or bool(self._failures(cause)))
        return [cause for cause in causes if self._failures(cause)] if self._raised else []

    def steps_of(self, failures: Iterable[BaseException]) -> set[str]:
        """The names of the calls that have raised these results of `failures_behind`."""
        origins = (raised for failure in failures for raised in self._failures(failure))
        return {raised.field.partition(" ")[2] for raised in origins}

    def repeats_acted_on(self, error: BaseException, forgotten: Mapping[str, bytes]) -> bool:
        """Whether the result of `forget` for this error includes an error that the handler has acted on."""
        if any(self._form(field).get("acted") for field in forgotten):
            return True
        # A branch that an ``except`` block has started does not see the block's error in `note_reaction`.
        caught = [cause for cause in self.failures_behind(error) if cause is not error]
        origins = (raised for cause in caught for raised in self._failures(cause))
        return any(raised.field in forgotten and self._is_followed(raised) for raised in origins)

    def forget(self, error: BaseException | None) -> dict[str, bytes]:
        """The fields to store for an attempt that fails with ``error``; None if it has timed out."""
        all_raised = list(self._raised.values())
        causes = _linked(error, lambda error: bool(self._failures(error)))
        fatal = {raised for cause in causes for raised in self._failures(cause)}
        collected = self._collected_with(fatal)
        fatal |= collected
        keeps_handled = error is None or bool(fatal)
        fields: list[str] = []
        has_kept = has_forgotten = False
        for raised in all_raised:
            is_kept = raised.is_handled and keeps_handled and raised not in fatal
            if raised.origin == "cancellation":  # it recurs only if its reason does
                is_abandoned = keeps_handled and raised.field.partition(" ")[2] in self._abandoned
                is_kept = not has_forgotten and (is_kept or has_kept or is_abandoned)
            else:
                is_kept = raised.is_handled if raised.origin == "child" else is_kept
                has_kept, has_forgotten = has_kept or is_kept, has_forgotten or not is_kept
            if not is_kept:
                fields += [raised.field, *(self._within(raised.field) if raised.is_replayed else ())]
        followed = {raised.field for raised in collected if self._is_followed(raised)}
        return {
            field: _ACTED_ON if field in followed or self._form(field).get("acted") else FORGOTTEN
            for field in fields
            if field in self._stored
        }

    def _collected_with(self, fatal: set[_Raised]) -> set[_Raised]:
        """The collected errors that have the call site of a collected one among ``fatal``."""
        errors = (raised for raised in self._raised.values() if raised.origin == "error")
        collected = {raised for raised in errors if raised.is_handled and not raised.is_acted_on}
        call_sites = {raised.call_site for raised in fatal & collected}
        return {raised for raised in collected if raised.call_site in call_sites}

    def _is_followed(self, raised: _Raised) -> bool:
        """Whether a child or a step at another call site has begun since, which may have been a reaction."""
        begun = self._begun.items()
        return any(noted > raised.number for call_site, noted in begun if call_site != raised.call_site)

    def _within(self, outer_field: str) -> Iterator[str]:
        scope = scope_within(outer_field)
        for field in list(self._stored):
            if scope_of(field) == scope:
                yield field
                yield from self._within(field)


def scope_within(outer_field: str) -> str:
    """The tag in the field names of the calls that are nested in this call; empty outside steps."""
    return f"{zlib.crc32(outer_field.encode()):x}." if outer_field else ""


def scope_of(field: str) -> str:
    """The `scope_within` in which the call with this field was made."""
    scope, dot, _ = field.partition(" ")[0].removeprefix(error_field("", "").rstrip(" ")).rpartition(".")
    return scope + dot


def call_site_of(frame: FrameType | None) -> Hashable:
    """The call site of a step: the lines of the application on its stack. Equal within one loop."""
    lines: list[tuple[int, int]] = []
    while frame is not None and len(lines) < _MAX_LINES:
        if not str(frame.f_globals.get("__name__")).startswith(("chronosd.", "asyncio.")):
            lines.append((id(frame.f_code), frame.f_lineno))
        elif lines:
            break
        frame = frame.f_back
    return tuple(lines)


def fingerprint(func: object, args: Any, kwargs: Any) -> int:
    """Equal for two calls of a plain function with equal JSON arguments; 0 if that is not known."""
    if type(func) is not FunctionType or func.__closure__ or "<" in func.__qualname__:
        return 0
    try:
        # not `encode_args`: it would read a file or generator to its end, and evaluate a lazy query
        return zlib.crc32(orjson.dumps([func.__module__, func.__qualname__, args, kwargs]))
    except orjson.JSONEncodeError:
        return 0


def _encoded(form: dict[str, Any]) -> bytes:
    return orjson.dumps(form) + b"\n"


def _linked(error: BaseException | None, is_last: Callable[[BaseException], bool]) -> Iterator[BaseException]:
    """An exception, what it was raised from or with, and members of groups; not past one that ``is_last``."""
    waiting, seen = [error], set[int]()
    while waiting and len(seen) < _MAX_LINKS:
        current = waiting.pop()
        if current is None or id(current) in seen:
            continue
        seen.add(id(current))
        yield current
        if not is_last(current):
            waiting.append(current.__context__ if current.__cause__ is None else current.__cause__)
            waiting += current.exceptions if isinstance(current, BaseExceptionGroup) else ()
            waiting += [held for held in current.args if isinstance(held, BaseException)]


def frames_outside_steps(errors: Iterable[BaseException]) -> Iterator[FrameType]:
    """The frames that these errors have passed outside the functions of steps."""
    for error in errors:
        yield from takewhile(_is_outside_steps, (frame for frame, _ in walk_tb(error.__traceback__)))


def _is_outside_steps(frame: FrameType) -> bool:
    return not str(frame.f_globals.get("__name__")).startswith("chronosd.handlers.durable.")


def _current_branch() -> object:
    """The asyncio task that runs, or else the thread."""
    try:
        return asyncio.current_task()
    except RuntimeError:
        return threading.current_thread()


def _has_ended(branch: object) -> bool:
    return not isinstance(branch, asyncio.Task) or branch.done()
