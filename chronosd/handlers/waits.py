"""Steps that may take several attempts: `Task.sleep`, and the frame of the waits for events.

A wait looks whether it has ended. If not, a sync handler's attempt ends at once, and a branch of an async
handler is parked. What `Task.run`, `Task.wait_for` and `Task.first` look for is in
:mod:`chronosd.client.subtasks`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Generator, Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from types import FrameType
from typing import Any, NamedTuple, TypeVar

from chronosd.broker.keys import Field
from chronosd.broker.tasks.options import warn_of_unix_time
from chronosd.broker.tasks.signal_fields import result_of
from chronosd.broker.tasks.steps import Wait, sleep_until
from chronosd.config.durations import is_like_unix_time, parse_duration
from chronosd.errors import BrokerError, Interrupted, InvalidTask, RetryIn, SkipRetry, Sleep, TaskLost
from chronosd.handlers.ledger import MAX_STEPS, Ledger
from chronosd.handlers.step_errors import Call
from chronosd.handlers.step_sorts import Sort
from chronosd.handlers.unawaited import discards_result

T = TypeVar("T")

_BROKER_RETRY_S = 5
"""If Redis is down or full, a wait is repeated after this time. As with a step, that uses up no retry."""


class Blocking(NamedTuple):
    """A call that does I/O, in its forms for sync and for async handlers."""

    sync: Callable[..., Any]
    coroutine: Callable[..., Awaitable[Any]]
    args: tuple[Any, ...] = ()


Calls = Generator[Blocking, Any, T]
"""Code for both kinds of handler: yields its blocking calls, and is sent their results."""


class Waiting(NamedTuple):
    """What makes a wait for an event."""

    look: Callable[[Wait | None], Calls[bytes]]
    """Gets what is stored of the wait. Returns the JSON of the result, or raises `Sleep`."""
    read: Callable[[bytes], Any]
    """Makes the handler's value of that JSON."""
    verify: Callable[[bytes], Calls[None]] | None = None
    """Checks the JSON that an earlier attempt has stored."""
    clean_up: Callable[[], Calls[None]] | None = None
    """Runs once the result is stored, in every attempt."""
    unbegun: Wait | None = None
    """If it may take the value of a signal: what is stored in its place if it has to give that value back."""


class Waits:
    """The waits of one attempt."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger

    def sleep(self, name: str, delay: str | float | timedelta, caller: FrameType) -> Awaitable[None]:
        """See `chronosd.Task.sleep`. It also sleeps if ``caller`` does not await it."""
        ledger = self._ledger
        try:
            delay_s = parse_duration(delay)
        except ValueError as error:
            raise InvalidTask(f"sleep {name!r}: the delay {error}") from None
        if is_like_unix_time(delay):
            warn_of_unix_time("sleep")
        call = ledger.begin(name, "sleep")
        sleep = self._left_to_sleep(name, delay_s)
        if sleep is not None and ledger.size > MAX_STEPS:
            raise SkipRetry(
                f"sleep {name!r}: the task's step results exceed {MAX_STEPS >> 20} MiB in total;"
                " to wait in a loop, raise RetryIn(delay, charge=False)"
            )
        if ledger.is_async() and not discards_result(caller):
            ledger.unawaited.sleeps[name] = sleep, asyncio.current_task()
            return ledger.unawaited.add(name, self._wait_async(call, partial(self._timer, call, delay_s)))
        if sleep is not None:
            ledger.suspension.suspend(sleep)
        ledger.note_success(call)
        return _Done()

    def _timer(self, call: Call, delay_s: float) -> Calls[None]:
        if sleep := self._left_to_sleep(call.name, delay_s):
            raise sleep
        self._ledger.note_success(call)
        yield from ()

    def _left_to_sleep(self, name: str, delay_s: float) -> Sleep | None:
        """None once a timer has run out. A new one has not, however short it is."""
        ledger, field, now = self._ledger, Field.STEP + name, time.time()
        if field in ledger.fields:
            return None
        timer = ledger.waits.get(field)
        if timer is None:
            return Sleep(name, delay_s, Wait(until=now + delay_s, is_timer=True))
        if now < timer.until:
            return Sleep(name, timer.until - now, timer)
        raw = ledger.fields[field] = sleep_until(timer.until)
        ledger.store_soon({field: raw})
        return None

    def wait(self, name: str, sort: Sort, waiting: Waiting) -> Any:
        """Waits for an event, and returns the handler's value; an awaitable in async handlers."""
        ledger = self._ledger
        call = ledger.begin(name, sort)
        look = partial(self._look, call, waiting)
        if ledger.is_async():
            return ledger.unawaited.add(name, self._wait_async(call, look, waiting.unbegun))
        with ledger.working(call), self._ending_attempt(name):
            ledger.note_progress()
            try:
                return _drive(look())
            except Sleep as sleep:
                ledger.suspension.suspend(sleep)

    async def _wait_async(self, call: Call, look: Callable[[], Calls[T]], unbegun: Wait | None = None) -> T:
        ledger = self._ledger
        is_replay = ledger.has_result(call.name)
        ledger.unawaited.begin(call.name)
        with ledger.working(call) as work, self._ending_attempt(call.name):
            try:
                await ledger.begin_async(call)
                ledger.note_progress()
                while True:
                    try:
                        return await _drive_async(look())
                    except Sleep as wanted:
                        sleep = wanted
                    ledger.suspension.check()
                    ledger.waits |= {Field.STEP + one.name: one.wait for one in (sleep, *sleep.others)}
                    await ledger.suspension.park(work, sleep)
            except asyncio.CancelledError as error:
                if unbegun is not None and ledger.is_live and not is_replay:
                    self._give_back(call.name, unbegun)
                ledger.note_cancellation(call, work, error)
                raise

    def _give_back(self, name: str, unbegun: Wait) -> None:
        """A wait that the handler cancels takes no value, even if its result is already being stored."""
        ledger, field = self._ledger, Field.STEP + name
        if ledger.taken.release(name):
            ledger.fields.pop(field, None)
            ledger.waits[field] = unbegun
            ledger.store_soon({field: unbegun.encode()})
            ledger.suspension.look_again()

    @contextmanager
    def _ending_attempt(self, name: str) -> Iterator[None]:
        """A wait that the worker or Redis interrupts goes on in the next attempt, so nothing cleans up."""
        try:
            yield
        except BrokerError as error:
            retry = RetryIn(_BROKER_RETRY_S, charge=False)
            retry.__cause__ = error
            self._ledger.suspension.postpone(name, retry)
        except (asyncio.CancelledError, Interrupted, TaskLost) as error:
            if self._ledger.stopped_by:
                self._ledger.suspension.interrupt(error)
            raise

    def _look(self, call: Call, waiting: Waiting) -> Calls[Any]:
        ledger, field = self._ledger, Field.STEP + call.name
        if ledger.store is not None and not ledger.store.may_replay:
            yield from self._storing(Field.STEPS, b"1")
        if field not in ledger.fields:
            raw = yield from waiting.look(ledger.waits.get(field))
            ledger.count(call.name, raw)
            yield from self._storing(field, raw)
            ledger.fields[field] = raw
        elif waiting.verify is not None:
            yield from waiting.verify(ledger.fields[field])
        if waiting.clean_up is not None:
            yield from waiting.clean_up()
        ledger.note_success(call)
        return waiting.read(result_of(ledger.fields[field]))

    def store_wait(self, name: str, wait: Wait) -> Calls[None]:
        """Stores how far a wait has come."""
        raw = wait.encode()
        self._ledger.count(name, raw)
        yield from self._storing(Field.STEP + name, raw)
        self._ledger.waits[Field.STEP + name] = wait

    def _storing(self, field: str, raw: bytes) -> Calls[None]:
        if (store := self._ledger.store) is not None:
            yield Blocking(store.store_from_thread, store.store, (field, raw))


def _drive(calls: Calls[T]) -> T:
    reply = None
    try:
        while True:
            call = calls.send(reply)
            reply = call.sync(*call.args)
    except StopIteration as end:
        result: T = end.value
        return result


async def _drive_async(calls: Calls[T]) -> T:
    reply = None
    try:
        while True:
            call = calls.send(reply)
            reply = await call.coroutine(*call.args)
    except StopIteration as end:
        result: T = end.value
        return result


class _Done:
    """Awaited in async handlers, and ignored in others."""

    def __await__(self) -> Generator[None, None, None]:
        return
        yield
