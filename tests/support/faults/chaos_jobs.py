"""The handlers of the chaos test: every outcome, and every way to die in a handler.

Each run writes ``start`` to the ledger and then, unless it is cut short, ``end`` or ``fail``. It writes
``crash`` just before it crashes its worker.
"""

import asyncio
import ctypes
import random
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from chronosd import RetryIn, SkipRetry, Task
from tests.support.apps.ledger import Ledger

ledger = Ledger.of_environment()

Args = dict[str, Any]


@contextmanager
def run(task: Task[Args]) -> Iterator[None]:
    ledger.write("start", task.id, task.attempt)
    try:
        yield
    except Exception:
        ledger.write("fail", task.id, task.attempt)
        raise
    ledger.write("end", task.id, task.attempt)


async def quick(task: Task[Args]) -> None:
    with run(task):
        pass


async def slow(task: Task[Args]) -> None:
    with run(task):
        await asyncio.sleep(task.args["s"])


def thread(task: Task[Args]) -> None:
    with run(task):
        time.sleep(task.args["s"])


async def value(task: Task[Args]) -> Args:
    with run(task):
        return task.args


async def keep(task: Task[Args]) -> Args:
    with run(task):
        return task.args


async def flaky(task: Task[Args]) -> None:
    with run(task):
        await asyncio.sleep(0)
        if task.attempt <= task.args["fails"]:
            raise RuntimeError("not yet")


def flaky_thread(task: Task[Args]) -> None:
    with run(task):
        if task.attempt <= task.args["fails"]:
            raise RuntimeError("not yet")


async def later(task: Task[Args]) -> None:
    with run(task):
        if task.attempt <= 1:
            raise RetryIn(0.05)


async def postponed(task: Task[Args]) -> None:
    with run(task):
        if time.time() < task.args["until"]:
            raise RetryIn(0.1, "too early", charge=False)


async def steps(task: Task[Args]) -> None:
    async def call(name: str) -> int:
        return _draw(task, name)

    with run(task):
        for name in "abc":
            _got(task, name, await task.step(name, call, name))


def steps_thread(task: Task[Args]) -> None:
    with run(task):
        for name in "abc":
            _got(task, name, task.step(name, _draw, task, name))


def _draw(task: Task[Args], name: str) -> int:
    """A step's function that returns a random number.

    If it is called again after the handler has received its value, it archives the task, which fails the
    test.
    """
    if _given(task, name).exists():
        raise SkipRetry(f"step {name} is called again")
    return random.getrandbits(40)


def _got(task: Task[Args], name: str, value: int) -> None:
    given = _given(task, name)
    if given.exists() and given.read_text() not in ("", str(value)):
        raise SkipRetry(f"step {name} has another value than before")
    given.write_text(str(value))


def _given(task: Task[Args], name: str) -> Path:
    """Returns the path of the file that records the value which the handler has received from a step."""
    return ledger.path.with_name(f"{task.id}-{name}")


async def doomed(task: Task[Args]) -> None:
    with run(task):
        raise RuntimeError("always")


async def wrong(task: Task[Args]) -> None:
    with run(task):
        raise SkipRetry("permanently wrong")


async def discarded(task: Task[Args]) -> None:
    with run(task):
        raise RuntimeError("nobody will know")


async def segfault(task: Task[Args]) -> None:
    with run(task):
        _crash(task)


def segfault_thread(task: Task[Args]) -> None:
    with run(task):
        _crash(task)


async def block(task: Task[Args]) -> None:
    with run(task):
        time.sleep(task.args["s"])  # noqa: ASYNC251 - the fault that is provoked


def _crash(task: Task[Args]) -> None:
    if task.attempt <= task.args["times"]:
        ledger.write("crash", task.id, task.attempt)
        ctypes.string_at(0)
