"""The handlers that run generated programs, and their children."""

import asyncio
import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from chronosd import Chain, RateLimited, RetryIn, Signal, SkipRetry, TaskFailed, current_task, handler
from chronosd.worker.execution import cancellation
from chronosd.worker.execution.run import Cancelled
from tests.support.differential.world import Outage, World

_PAUSE_S = 0.004
_LONG_PAUSE_S = 0.03
"""A pause that is long enough for stops, timeouts and cancellations to arrive during a step."""


@handler("differential:child")
async def child(ledger: str, name: str, fails: bool) -> str:
    with _errors_are_final():
        return await _world(ledger).work(name, fails)


@handler("differential:sync", retention="1h")
def run_sync(ledger: str, source: str, child_queue: str):
    with _errors_are_final(), _world(ledger).noting_end():
        return _call(ledger, source, child_queue)


@handler("differential:async", retention="1h")
async def run_async(ledger: str, source: str, child_queue: str):
    with _errors_are_final(), _world(ledger).noting_end():
        return await _call(ledger, source, child_queue)


@handler("differential:slow sync", retention="1h")
def run_sync_slowly(ledger: str, source: str):
    with _errors_are_final():
        return _call(ledger, source, "default", _LONG_PAUSE_S)


@handler("differential:slow async", retention="1h")
async def run_async_slowly(ledger: str, source: str):
    with _errors_are_final(), _timing_out_at_random():
        return await _call(ledger, source, "default", _LONG_PAUSE_S)


FUNCTIONS = (child, run_sync, run_async)


@contextmanager
def _errors_are_final() -> Iterator[None]:
    """Keeps a program's error from being retried; an `Outage` is retried at once, like a timeout.

    The task's retries are reserved for the attempts that a kill interrupts.
    """
    try:
        yield
    except Outage as error:
        # Simulates the task's timeout. A real timeout would depend on the speed of the machine.
        current_task().stored.time_out()
        raise RetryIn(0, charge=False) from error
    except Exception as error:
        if current_task().max_retry and not isinstance(error, SkipRetry | RetryIn):
            raise SkipRetry(error) from error
        raise


@contextmanager
def _timing_out_at_random() -> Iterator[None]:
    """Simulates the task's timeout at a random moment, in the first seven attempts.

    A real timeout would hit every attempt.
    """
    task, loop = current_task(), asyncio.get_running_loop()
    run = task.stored.ledger.store.run if hasattr(task.stored, "ledger") else task.stored
    delay_s = random.uniform(0, 8 * _LONG_PAUSE_S) if task.attempt < 8 else 3600
    timer = loop.call_later(delay_s, cancellation.cancel, run, Cancelled.TIMEOUT, loop)
    try:
        yield
    finally:
        timer.cancel()


def _world(ledger: str, pause_s: float = _PAUSE_S) -> World:
    return World(ledger, current_task().id, pause_s, lambda: RateLimited("1ms"))


def _call(ledger: str, source: str, child_queue: str, pause_s: float = _PAUSE_S) -> Any:
    task = current_task()

    def bind(name: str, fails: bool = False, delay: str | None = None) -> Chain:
        return Chain().then(
            child.bind(ledger, name, fails), queue=child_queue, max_retry=task.max_retry, delay=delay
        )

    return _world(ledger, pause_s).run(source, task, bind, TaskFailed, Signal)
