"""The reference implementation: runs a program once, with waits that block, and stores no steps."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support.differential.programs import Program
from tests.support.differential.world import Outage, World, answers, describe


class ChildFailed(Exception):
    """Stands in for ``chronosd.TaskFailed``, and has its attributes ``task_id`` and ``error``."""

    def __init__(self, cause: Exception) -> None:
        self.task_id, self.error = "", describe(cause)


@dataclass
class Signal:
    name: str


class BlockingTask:
    """Stands in for the task of a sync handler. Sleeps end at once, and requested signals arrive at once.

    A step that raises `Outage` is called again immediately.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._unread: dict[str, list[str]] = {}

    def step(self, name: str, function: Callable[..., Any], *args: Any, **options: Any) -> Any:
        try:
            return function(*args, **options)
        except Outage as error:
            self._world.write("received", error.args[0])
            return function(*args, **options)

    def emit(self, piece: str) -> None:
        self._world.write("piece", piece)

    def sleep(self, name: str, delay: str) -> None:
        pass

    def run(self, name: str, child: tuple[str, bool]) -> str:
        return asyncio.run(AsyncBlockingTask(self._world).run(name, child))

    def wait_for(self, name: str, timeout: str | None, signal: str | None = None) -> str | None:
        signal = signal or name
        return self._unread.setdefault(signal, answers(signal)).pop(0) if timeout in (None, "1h") else None

    def first(self, name: str, options: dict[str, Any], timeout: str | None = None) -> tuple[Any, Any]:
        if isinstance(winner := options.get("won"), Signal):
            return "won", self.wait_for(name, timeout, winner.name)
        return ("won", self.run(name, winner)) if winner else (None, None)


class AsyncBlockingTask:
    """`BlockingTask` for async handlers.

    Each call lets other branches run for a random number of iterations of the event loop.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._sync = BlockingTask(world)
        self.emit = self._sync.emit
        self._never = asyncio.Event()  # also keeps the collector from destroying branches that wait forever

    async def step(self, name: str, function: Callable[..., Any], *args: Any, **options: Any) -> Any:
        await self._world.io()
        value = self._sync.step(name, function, *args, **options)
        return await value if inspect.isawaitable(value) else value

    def sleep(self, name: str, delay: str) -> Awaitable[None]:
        return asyncio.ensure_future(self._block(name))  # a program may omit `await`

    async def run(self, name: str, child: tuple[str, bool]) -> str:
        await self._block(name)
        try:
            return await self._world.work(*child)
        except ValueError as error:
            raise ChildFailed(error) from None

    async def wait_for(self, name: str, **options: Any) -> str | None:
        await self._block(name)
        return self._sync.wait_for(name, **options)

    async def first(self, name: str, options: dict[str, Any], **limit: Any) -> tuple[Any, Any]:
        if isinstance(winner := options.get("won"), tuple):
            return "won", await self.run(name, winner)
        await self._block(name)
        return self._sync.first(name, options, **limit)

    async def _block(self, name: str) -> None:
        await (self._never.wait() if "never" in name else self._world.io())


def run_blocking(program: Program, ledger: Path) -> Any:
    """Runs a program with blocking waits, and returns its result, or None if it has raised.

    The program's effects, its pieces and its error are written to the file ``ledger``.
    """
    world = World(ledger, "blocking", pause_s=0)

    async def run_async() -> Any:
        return await world.run(program.source, AsyncBlockingTask(world), _child, ChildFailed, Signal)

    try:
        with world.noting_end():
            if program.is_async:
                return asyncio.run(run_async())
            return world.run(program.source, BlockingTask(world), _child, ChildFailed, Signal)
    except Exception:
        return None


def _child(name: str, fails: bool = False, delay: str | None = None) -> tuple[str, bool]:
    return name, fails
