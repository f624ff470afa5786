"""Awaiting a coroutine step by step, so that the board knows which task has the event loop."""

import asyncio
import traceback
from collections.abc import AsyncGenerator, Generator
from dataclasses import dataclass
from typing import Any

import pytest

from chronosd.ipc.board import Cell
from chronosd.worker.execution import current_handler


@dataclass
class Cells:
    """What a board's cells were at each step."""

    seen: list[int]
    now: int = 0

    def __setitem__(self, index: int, value: int) -> None:
        assert index == Cell.CURRENT
        self.now = value
        self.seen.append(value)


def stepped(coroutine: Any, cells: Any = None) -> Any:
    async def outer() -> Any:
        return await current_handler.stepped(coroutine, Cells([]) if cells is None else cells, 7)

    return outer()


def test_each_step_is_marked_and_nothing_in_between() -> None:
    cells = Cells([])
    inside: list[int] = []
    between: list[int] = []

    async def handler() -> str:
        for _ in range(3):
            inside.append(cells.now)
            await asyncio.sleep(0)
        return "value"

    async def main() -> None:
        made = asyncio.create_task(stepped(handler(), cells))
        while not made.done():
            between.append(cells.now)
            await asyncio.sleep(0)
        assert made.result() == "value"

    asyncio.run(main())
    assert set(inside) == {7}
    assert set(between) == {0}
    assert cells.seen == [7, 0, 7, 0, 7, 0, 7], "the last one until there is an outcome"


def test_exceptions_pass_in_and_out_with_their_traceback() -> None:
    async def handler() -> None:
        try:
            await asyncio.sleep(10)
        except asyncio.CancelledError as error:
            raise KeyError("inner") from error

    async def main() -> None:
        made = asyncio.create_task(stepped(handler()))
        await asyncio.sleep(0)
        made.cancel("reason")
        with pytest.raises(KeyError) as caught:
            await made
        assert isinstance(caught.value.__cause__, asyncio.CancelledError)
        assert caught.traceback[-1].name == "handler"

    asyncio.run(main())


def test_a_thrown_exception_has_only_the_handlers_frames() -> None:
    class Pause:
        def __await__(self) -> Generator[str]:
            yield "paused"

    async def handler() -> str:
        try:
            await Pause()
        except ValueError as error:
            return " ".join(frame.name for frame in traceback.extract_tb(error.__traceback__))
        return "not thrown"

    one = current_handler.stepped(handler(), Cells([]), 7)  # type: ignore[arg-type]
    assert one.send(None) == "paused"
    with pytest.raises(StopIteration) as stop:
        one.throw(ValueError("v"))
    assert stop.value.value == "handler __await__"


def test_values_reach_a_coroutine_that_yields_by_hand() -> None:
    class Ask:
        def __await__(self) -> Generator[str, int, int]:
            answer: int = yield "question"
            return answer

    async def handler() -> int:
        return await Ask() + await Ask()

    one = stepped(handler())
    assert one.send(None) == "question"
    assert one.send(1) == "question"
    with pytest.raises(StopIteration) as stop:
        one.send(2)
    assert stop.value.value == 3


def test_closing_closes_the_coroutine() -> None:
    closed: list[str] = []

    class Pause:
        def __await__(self) -> Generator[None]:
            yield

    async def handler() -> None:
        try:
            await Pause()
        finally:
            closed.append("finally")

    one = stepped(handler())
    one.send(None)
    one.close()
    assert closed == ["finally"]


def test_async_generators_context_managers_and_task_groups_work_inside() -> None:
    async def numbers() -> AsyncGenerator[int]:
        for i in range(3):
            await asyncio.sleep(0)
            yield i

    async def handler() -> list[int]:
        found = [n async for n in numbers()]
        async with asyncio.timeout(5), asyncio.TaskGroup() as group:
            tasks = [group.create_task(asyncio.sleep(0, n)) for n in (10, 11)]
        found += [task.result() for task in tasks]
        found.append(await asyncio.wait_for(asyncio.shield(asyncio.sleep(0, 12)), 5))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.01):
                await asyncio.sleep(10)
        assert await anext(numbers()) == 0
        return found

    assert asyncio.run(stepped(handler())) == [0, 1, 2, 10, 11, 12]


def test_an_abandoned_async_generator_is_closed_with_its_loop() -> None:
    closed: list[str] = []

    async def numbers() -> AsyncGenerator[int]:
        try:
            yield 1
            yield 2
        finally:
            await asyncio.sleep(0)
            closed.append("closed")

    kept = []

    async def handler() -> None:
        one = numbers()
        kept.append(one)
        await anext(one)

    asyncio.run(stepped(handler()))
    assert closed == ["closed"]
