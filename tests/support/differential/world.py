"""The functions that a generated program calls. Each program has its own ledger, with these entries::

    begun     an attempt of a program with output has begun
    effect    a step's function or a child was called; the note is NAME#NUMBER
    received  the handler got that step's result or error, or the value of a signal
    limited   a step's function was refused as by a 429; the note is its name
    ended     the program returned or raised; the note describes the error

A step's call number advances only when the handler has received the call's outcome. A call that is lost in a
kill is therefore repeated with the same number and the same outcome. After the handler has received an error,
the next call has a new number, and may succeed.
"""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from contextvars import Context
from functools import lru_cache, partial
from itertools import count
from pathlib import Path
from types import CodeType, SimpleNamespace
from typing import Any
from weakref import WeakKeyDictionary

from tests.support.apps.ledger import Ledger

_LARGE = 100_000
_LIMITED_SHARE = 0.1

_semaphores: WeakKeyDictionary[asyncio.AbstractEventLoop, asyncio.Semaphore] = WeakKeyDictionary()
"""The semaphore of each event loop. Programs share it, as a worker's tasks share a module's global."""
_strangers: set[asyncio.Task[None]] = set()


class Outage(Exception):
    """An error that no program catches. It fails the attempt, and the retry repeats the failed step."""


class Declined(Exception):
    """An error that cannot be rebuilt from its ``args``, like many errors of libraries."""

    def __init__(self, call: str, *, code: int = 0) -> None:
        super().__init__(call, "declined")
        self.code = code
        self.response = SimpleNamespace(status=code, close=print)
        self.output = "." * 10_000 + call


def describe(value: Any) -> Any:
    """An error as text that does not depend on ids; any other value as it is."""
    if isinstance(value, BaseExceptionGroup):
        return f"group of {sorted(map(describe, value.exceptions))}"
    if not isinstance(value, BaseException):
        return value
    if hasattr(value, "task_id"):
        return f"child failed: {value.error}"
    if isinstance(value, Declined):
        attached = value.response.status, getattr(value.response, "id", None), f"{value.output}".strip(".")
        return f"Declined: {value}{value.code} {attached}"
    return f"{type(value).__name__}: {value}"


def answer(signal: str) -> str:
    """Returns the value that the test sends for a signal, after the step ``SIGNAL?`` has asked for it."""
    return f"{signal}!"


def answers(signal: str) -> list[str]:
    """Returns all values to send for a signal, in order: three if its name has "queued", else one.

    Several values must be sent with ``append``.
    """
    return [f"{signal} 1", f"{signal} 2"] * ("queued" in signal) + [answer(signal)]


class World:
    """The outside world as one task sees it. I/O takes a random time of up to three times ``pause_s``.

    ``refusal`` creates the error of a 429, which some steps that emit raise between their pieces.
    """

    def __init__(
        self, ledger: str | Path, task_id: str, pause_s: float, refusal: Callable[[], Exception] | None = None
    ) -> None:
        self._path, self._task_id, self._pause_s, self._refusal = ledger, task_id, pause_s, refusal
        self._emit: Callable[[str], None] | None = None

    def run(
        self, source: str, task: Any, child: Callable[..., Any], failure: type[Exception], signal: type
    ) -> Any:
        """Executes a program's source with this ``task``, and returns the result of ``program()``.

        The other arguments become the program's globals ``child``, ``TaskFailed`` and ``Signal``.
        """
        is_async = source.startswith("async")
        names = {
            "task": _WatchedTask(task, self, is_async=is_async),
            "child": child,
            "Signal": signal,
            "TaskFailed": failure,
            "act": self.act,
            "act_async": self.act_async,
            "act_after": self.act_after,
            "hang": self.hang,
            "download": self.download,
            "io": self.io,
            "emit": task.emit,
            "let_steps_emit": partial(self._let_steps_emit, task.emit),
            "shared": _shared_semaphore() if is_async else None,
            "let_stranger_in": partial(_let_stranger_in, 20 * self._pause_s),
            "Outage": Outage,
            "describe": describe,
            "Declined": Declined,
            "asyncio": asyncio,
            "contextmanager": contextmanager,
            "asynccontextmanager": asynccontextmanager,
        }
        exec(_compiled(source), names)
        return names["program"]()

    @contextmanager
    def noting_end(self) -> Iterator[None]:
        try:
            yield
        except Outage:
            raise
        except Exception as error:
            self.write("ended", describe(error))
            raise
        self.write("ended", "")

    def act(self, name: str, failures: int = 0, error: type[Exception] = Declined) -> str:
        """The function of a step, which raises in its first ``failures`` calls."""
        number = self._begin(name)
        time.sleep(random.random() * self._pause_s)
        self._continue(name, number)
        return _outcome(name, number, failures, error)

    async def act_async(self, name: str, failures: int = 0, error: type[Exception] = Declined) -> str:
        number = self._begin(name)
        await self.io()
        self._continue(name, number)
        return _outcome(name, number, failures, error)

    async def act_after(self, event: asyncio.Event, name: str, failures: int) -> str:
        """A step beside `hang`. It gets no 429, after which the attempt would wait for that step."""
        await event.wait()
        number = self._begin(name)
        await self.io()
        return _outcome(name, number, failures, Declined)

    async def hang(self, name: str, begun: asyncio.Event) -> None:
        """The function of a step that ends only if it is cancelled."""
        self._begin(name)
        begun.set()
        await asyncio.sleep(3600)

    def download(self, name: str) -> list[str]:
        """The function of a step with a large result."""
        return [self.act(name), "x" * _LARGE]

    async def work(self, name: str, fails: bool) -> str:
        """The function of a child task, which raises ValueError if ``fails`` is set."""
        own = World(self._path, self._task_id, self._pause_s)  # it adds nothing to the parent's output
        return await own.act_async(name, int(fails), ValueError)

    async def io(self) -> None:
        for _ in range(random.randrange(4)):
            await asyncio.sleep(random.random() * self._pause_s)

    def _let_steps_emit(self, emit: Callable[[str], None]) -> None:
        self._emit = emit
        self.write("begun", "")

    def _begin(self, name: str) -> int:
        received = {entry.note for entry in Ledger(self._path).entries("received")}
        number = next(number for number in count(1) if f"{name}#{number}" not in received)
        self.write("effect", f"{name}#{number}")
        if self._emit:
            self._emit(f"{name}#{number}.1")
        return number

    def _continue(self, name: str, number: int) -> None:
        """Emits the second piece of a step, or raises the error of a 429, at most once for each name."""
        if not self._emit:
            return
        is_drawn = self._refusal is not None and ("busy" in name or random.random() < _LIMITED_SHARE)
        if is_drawn and name not in (entry.note for entry in Ledger(self._path).entries("limited")):
            self.write("limited", name)
            raise self._refusal()
        self._emit(f"{name}#{number}.2")

    def write(self, what: str, note: str) -> None:
        with closing(Ledger(self._path)) as ledger:
            ledger.write(what, self._task_id, note=note)


def _shared_semaphore() -> asyncio.Semaphore:
    return _semaphores.setdefault(asyncio.get_running_loop(), asyncio.Semaphore(1))


async def _let_stranger_in(hold_s: float) -> None:
    """Starts an unrelated asyncio task that waits for the shared semaphore, and holds it for a while."""

    async def hold() -> None:
        async with _shared_semaphore():
            await asyncio.sleep(hold_s)

    stranger = asyncio.create_task(hold(), context=Context())
    _strangers.add(stranger)
    stranger.add_done_callback(_strangers.discard)
    await asyncio.sleep(0)


class _WatchedTask:
    """A task that records what the handler receives from its steps and signals."""

    def __init__(self, task: Any, world: World, *, is_async: bool) -> None:
        self.sleep, self.run = task.sleep, task.run
        watched = _watched_async if is_async else _watched
        self.step, self.wait_for = watched(task.step, world), watched(task.wait_for, world)
        self.first = watched(task.first, world)


def _watched(method: Callable[..., Any], world: World) -> Callable[..., Any]:
    def call(*args: Any, **options: Any) -> Any:
        with _noting_error(world):
            return _noted(world, method(*args, **options))

    return call


def _watched_async(method: Callable[..., Any], world: World) -> Callable[..., Any]:
    async def receive(pending: Awaitable[Any]) -> Any:
        with _noting_error(world):
            return _noted(world, await pending)

    return lambda *args, **options: receive(method(*args, **options))


@contextmanager
def _noting_error(world: World) -> Iterator[None]:
    try:
        yield
    except (Declined, Outage, KeyError, TimeoutError) as error:
        _noted(world, error.args[0])
        raise


def _noted(world: World, value: Any) -> Any:
    if isinstance(value, tuple):  # of a race
        return [value[0], _noted(world, value[1])]
    if isinstance(value, str):
        world.write("received", value)
    return value


def _outcome(name: str, number: int, failures: int, error: type[Exception]) -> str:
    call = f"{name}#{number}"
    if number <= failures:
        raise Declined(call, code=402) if error is Declined else error(call)
    return call


@lru_cache(maxsize=100)
def _compiled(source: str) -> CodeType:
    return compile(source, "<program>", "exec")
