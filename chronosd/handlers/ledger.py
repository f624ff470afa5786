"""What the attempts at one task have stored, and the rules that its steps and waits have in common."""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
import time
from collections.abc import Awaitable, Mapping
from typing import NoReturn, Protocol

from chronosd.broker.keys import Field
from chronosd.broker.tasks.steps import FORGOTTEN, Wait, is_error_field, is_result_field
from chronosd.errors import Interrupted, InvalidTask, RetryIn, SkipRetry
from chronosd.handlers.parking import GRACE_S, Work
from chronosd.handlers.step_errors import Call, StepErrors
from chronosd.handlers.step_sorts import Sort, is_child_result, is_usable
from chronosd.handlers.suspension import Suspension
from chronosd.handlers.taken_signals import TakenSignals
from chronosd.handlers.unawaited import Unawaited
from chronosd.wording import is_lazy_text

_log = logging.getLogger("chronosd.worker")

MAX_STEP = 64 * 1024
"""Bytes of the longest result of a step, and of the longest cursor."""

MAX_STEPS = 1024 * 1024
"""Bytes of all steps of a task, with their names, but without the results of children."""

MAX_CHILD_RESULTS = 32 * 1024 * 1024
"""Bytes of the results of all children of a task: as much as the callback of a group may get."""

TOO_LARGE = f"it is larger than {MAX_STEP // 1024} KiB; store the data elsewhere and return its key"

MAX_NAME = 200
"""Longest name of a step, in characters."""

_SOON_S = 0.02


class Store(Protocol):
    """Stores fields with the task of a running attempt."""

    @property
    def is_lost(self) -> bool:
        """Whether another worker is known to have taken over the task."""

    @property
    def stopped_by(self) -> str:
        """Why the worker has cancelled the attempt, such as ``request`` or ``drain``; empty if it has not."""

    @property
    def is_verified(self) -> bool:
        """Whether the attempt is known to have owned the task a moment ago. Storing a field verifies it."""

    @property
    def may_replay(self) -> bool:
        """False while results of earlier attempts may lack their confirmation. Storing a field gets it."""

    def store(self, field: str, value: bytes) -> Awaitable[None]:
        """Stores a field before the awaitable is done. For async handlers."""

    def store_from_thread(self, field: str, value: bytes) -> None:
        """Returns once the field is stored. For sync handlers. Raises `TaskLost`."""

    def store_soon(self, fields: Mapping[str, bytes], within_s: float) -> None:
        """Stores fields together, a little later. Only the latest values count. From any thread."""


class Ledger:
    """The steps of one task, as the present attempt sees them. The arguments are those of `Steps`."""

    def __init__(self, fields: Mapping[str, bytes], store: Store | None) -> None:
        results = {name: raw for name, raw in fields.items() if not is_error_field(name)}
        self.waits = {name: wait for name, raw in results.items() if (wait := Wait.of(raw))}
        """The waits that have begun, by field."""
        self.fields = {name: raw for name, raw in results.items() if name not in self.waits}
        """Results, the cursor and the progress."""
        self.store = store
        self.is_sync = False
        """Steps return no awaitables, although the thread runs an event loop: that of a test."""
        self.errors = StepErrors(fields)
        self.suspension = Suspension()
        self.unawaited = Unawaited()
        self.used: set[str] = set()
        self._children_size = sum(map(len, filter(is_child_result, results.values())))
        self.size = sum(len(name) + len(raw) for name, raw in results.items() if is_result_field(name))
        self.size -= self._children_size
        self._taken: TakenSignals | None = None
        self._taken_lock = threading.Lock()

    @property
    def taken(self) -> TakenSignals:
        """Built at first use, since most tasks have no signals. All threads of a handler must share one."""
        with self._taken_lock:
            if self._taken is None:
                self._taken = TakenSignals(self.fields, self.waits)
            return self._taken

    def is_async(self) -> bool:
        """Whether a step that is called here returns an awaitable."""
        return _is_in_event_loop() and not self.is_sync

    @property
    def stopped_by(self) -> str:
        """See `Store`."""
        return "" if self.store is None else self.store.stopped_by

    @property
    def is_live(self) -> bool:
        """False once errors may be mere consequences of the attempt's end."""
        return not (self.suspension.is_frozen or self.suspension.is_over or self.stopped_by)

    def check_running(self) -> None:
        """Nothing goes on after a sleep. A cancelled sync handler stops here, but may still clean up."""
        self.suspension.check()
        if self.stopped_by == "request" and not self.is_async() and not _is_handling(Interrupted):
            raise Interrupted("request")

    def begin(self, name: str, sort: Sort) -> Call:
        """Checks the name of a step: it is the first of that name in this attempt, and of the same sort."""
        if not self.is_async():  # else when it is awaited
            self.check_running()
        check_step_name("step", name)
        self.check_unused(name, sort)
        field = Field.STEP + name
        stored = self.waits.get(field) or self.fields.get(field)
        if stored is not None and not is_usable(name, sort, stored):
            del self.waits[field]
        self.used.add(name)
        return self.errors.begin(name, self.suspension.enclosing_field())

    def has_result(self, name: str) -> bool:
        """Whether the step of this name has ended. ``name`` may be invalid."""
        return isinstance(name, str) and Field.STEP + name in self.fields

    def check_unused(self, name: str, sort: Sort) -> None:
        """Raises InvalidTask if this attempt already has a step of that name."""
        if name in self.used:
            advice = ""
            if sort == "wait_for":
                advice = f', as in wait_for(f"{name}:{{i}}", signal={name!r}), and send with append=True'
            raise InvalidTask(
                f"step {name!r}: duplicate step name in this attempt; in a loop, include an id in the"
                f" name{advice}"
            )

    def working(self, call: Call) -> Work:
        """Surrounds a step or wait from its beginning to its end."""
        return self.suspension.work(call.field)

    async def begin_async(self, call: Call) -> None:
        """A step or wait is awaited. One that an earlier attempt has cancelled waits for that again."""
        self.suspension.check()
        if self.unawaited.sleeps and (sleep := await self.unawaited.own_sleep()):
            self.suspension.suspend(sleep)
        if (after_s := self.errors.cancelled_after(call)) is not None:
            await asyncio.sleep(after_s + GRACE_S)
            _log.warning(
                "step %r is called again: an earlier attempt cancelled it, but not this one", call.name
            )

    def note_cancellation(self, call: Call, work: Work, error: asyncio.CancelledError) -> None:
        """Stores that the handler has cancelled an unfinished step or wait, as a failing TaskGroup does."""
        is_replay = Field.STEP + call.name in self.fields and self.errors.cancelled_after(call) is None
        branch = asyncio.current_task()
        # without a request, the error comes from something that the step has awaited
        if self.is_live and not is_replay and branch is not None and branch.cancelling():
            raw = self.errors.record_cancellation(call, error, time.monotonic() - work.began_at)
            self.store_soon({call.field: raw} if raw else {})

    def note_progress(self) -> None:
        """See `StepErrors.note_progress`."""
        self.errors.note_progress(self.suspension.root)

    def note_success(self, call: Call) -> None:
        """A step or wait has its result."""
        self.note_progress()
        if self.errors.discard(call):
            self.store_soon({call.field: FORGOTTEN})

    def replay_error(self, call: Call) -> None:
        """See `StepErrors.replay`."""
        self.errors.replay(call, self._repeat_step)

    def _repeat_step(self, call: Call, raw: bytes) -> NoReturn:
        """The handler needs more of a replayed error than is stored: the next attempt repeats the call."""
        if self.suspension.is_over:
            raise AttributeError(f"step {call.name!r}: this part of its error is not stored")
        self.store_soon({call.field: raw})
        reason = f"step {call.name!r} is called again, because its error cannot be replayed"
        self.suspension.postpone(call.name, RetryIn(0, reason, charge=False))

    def count(self, name: str, raw: bytes) -> None:
        """Adds a value to the size of the task's steps. Raises SkipRetry if that is too large."""
        of_child = len(raw) if is_child_result(raw) else 0
        self._children_size += of_child
        if of_child and self._children_size > MAX_CHILD_RESULTS:
            refuse(
                name,
                f"the results of the task's children exceed {MAX_CHILD_RESULTS >> 20} MiB in total; store the"
                " data elsewhere and return its keys",
            )
        self.size += len(Field.STEP + name) + len(raw) - of_child
        if self.size > MAX_STEPS:
            most = f"{MAX_STEPS >> 20} MiB"
            refuse(name, f"the task's step results exceed {most} in total; for a long loop, use task.cursor")

    def store_soon(self, fields: Mapping[str, bytes]) -> None:
        """Stores fields no later than the next step, or the end of the attempt."""
        if fields and self.store is not None:
            self.store.store_soon(fields, _SOON_S)


def check_step_name(what: str, name: str) -> None:
    """Raises InvalidTask, whose message begins with ``what``."""
    if is_lazy_text(name):
        raise InvalidTask(
            f"{what}: the name must not be a lazy translation, because the step would run again under"
            " another language"
        )
    if not isinstance(name, str) or not 0 < len(name) <= MAX_NAME or not name.isprintable():
        raise InvalidTask(
            f"{what}: the name must be a string of 1 to {MAX_NAME} printable characters (got {name!r:.250})"
        )


def refuse(name: str, why: str) -> NoReturn:
    raise SkipRetry(f"step {name!r} was called, but its result cannot be stored: {why}")


def _is_handling(kind: type[BaseException]) -> bool:
    """Whether this code runs in an ``except`` or ``finally`` block that such an exception has reached."""
    error = sys.exception()
    while error is not None and not isinstance(error, kind):
        error = error.__context__
    return error is not None


def _is_in_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
