"""The handlers that run generated programs, and their children."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from chronosd import Chain, RetryIn, Signal, SkipRetry, TaskFailed, current_task, handler
from tests.support.differential.world import Outage, World

_PAUSE_S = 0.004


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


FUNCTIONS = (child, run_sync, run_async)


@contextmanager
def _errors_are_final() -> Iterator[None]:
    """Retries are only for the attempts that a kill or an outage interrupts."""
    try:
        yield
    except Outage as error:
        # What a worker does at the timeout. A real one would depend on the speed of the machine.
        current_task().stored.time_out()
        raise RetryIn(0, charge=False) from error
    except Exception as error:
        if current_task().max_retry and not isinstance(error, SkipRetry):
            raise SkipRetry(error) from error
        raise


def _world(ledger: str) -> World:
    return World(ledger, current_task().id, _PAUSE_S)


def _call(ledger: str, source: str, child_queue: str) -> Any:
    task = current_task()

    def bind(name: str, fails: bool = False, delay: str | None = None) -> Chain:
        return Chain().then(
            child.bind(ledger, name, fails), queue=child_queue, max_retry=task.max_retry, delay=delay
        )

    return _world(ledger).run(source, task, bind, TaskFailed, Signal)
