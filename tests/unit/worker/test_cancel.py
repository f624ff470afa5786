"""A task is cancelled, or its lease is in doubt, while a worker has it: buffered, about to begin, running;
without Redis."""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from chronosd.broker.message import Message
from chronosd.broker.tasks.finish import Archived, Completed, Discarded
from chronosd.errors import RetryIn
from chronosd.handlers.loading.load import make_handler
from chronosd.ipc.board import Board, Cell, RowState
from chronosd.ipc.tally import cells_needed
from chronosd.task import Task
from chronosd.worker.blocking import wait_for_work
from chronosd.worker.execution.execute import Executor
from chronosd.worker.execution.run import Run
from chronosd.worker.finish import cancel, finish, take_back
from chronosd.worker.held_tasks import HELD_AFTER_S
from chronosd.worker.start import start_buffered
from tests.support.rigs.state import make_worker
from tests.support.waiting import LONG_S

SLOTS = 8


class Rig:
    """A worker that runs handlers, and whose completions are never sent."""

    def __init__(self, board: Board, concurrency: int) -> None:
        self.worker = worker = make_worker(board, ["k"], concurrency=concurrency)
        worker.executor = Executor(board, concurrency, partial(finish, worker), partial(take_back, worker))
        self._made = 0

    def add(self, func: Any, **fields: Any) -> Run:
        """Takes a task in, as a fetch does, and starts what can be."""
        number, self._made = self._made, self._made + 1
        entry, now_ns = b"1-%d" % number, time.monotonic_ns()
        slot = self.worker.entries.claim((0, entry), now_ns)
        message = Message(f"t{number}", "k", "q", b"{}", max_retry=5, **fields)
        run = Run(slot, entry, 0, message, make_handler("k", func, timeout=60), 0, now_ns, now_ns)
        self.worker.entries.runs[0, entry] = run
        self.worker.buffer.append(run)
        start_buffered(self.worker)
        return run

    @property
    def dead(self) -> dict[str, str]:
        """Dead letters that wait to be sent: their last errors."""
        moves: list[Archived] = self.worker.writes.completions[0].moves.get(Archived, [])
        return {move.task_id: move.message.last_err for move in moves if move.message is not None}

    @property
    def done(self) -> list[Completed]:
        return [Completed(*one) for one in self.worker.writes.completions[0].completed]

    async def until(self, condition: Callable[[], Any]) -> None:
        async with asyncio.timeout(20):
            while not condition():  # noqa: ASYNC110 - nobody tells of it
                await asyncio.sleep(0.001)


@pytest.fixture
def board(tmp_path: Path) -> Iterator[Board]:
    path = tmp_path / "board"
    one = Board.create(path, SLOTS, consumer="c", queues=["q"], tally_cells=cells_needed(1))
    yield one
    one.close()


def on_a_loop(board: Board, test: Callable[[Rig], Awaitable[None]], concurrency: int = 1) -> None:
    async def main() -> None:
        await test(Rig(board, concurrency))

    asyncio.run(main())


async def waits(task: Task[Any]) -> None:
    await asyncio.sleep(60)


def test_what_is_buffered_ends_without_being_begun_and_the_next_one_starts(board: Board) -> None:
    async def test(rig: Rig) -> None:
        first, second, third = rig.add(waits), rig.add(waits), rig.add(waits)
        await rig.until(lambda: first.started_ns)
        cancel(rig.worker, second)
        assert rig.dead == {"t1": "cancelled"}
        assert (rig.worker.capacity.active, list(rig.worker.buffer)) == (1, [third])
        cancel(rig.worker, first)
        await rig.until(lambda: third.started_ns)
        assert rig.dead == {"t0": "cancelled", "t1": "cancelled"}
        assert not second.started_ns
        states = {slot.entry: slot.state for slot in board.read()}
        assert states == {
            "1-0": RowState.FINISHING,
            "1-1": RowState.FINISHING,
            "1-2": RowState.RUNNING,
        }

    on_a_loop(board, test)


def test_what_is_about_to_begin_does_not(board: Board) -> None:
    async def test(rig: Rig) -> None:
        run = rig.add(waits)
        assert not run.started_ns, "its coroutine has not had its first step"
        cancel(rig.worker, run)
        await rig.until(lambda: rig.dead)
        assert (run.started_ns, rig.worker.capacity.active) == (0, 0)

    on_a_loop(board, test)


def test_a_thread_that_has_not_begun_does_not_and_one_that_has_goes_on(board: Board) -> None:
    release = threading.Event()

    def holds(task: Task[Any]) -> None:
        release.wait(LONG_S)

    def fails(task: Task[Any]) -> None:
        release.wait(LONG_S)
        raise RetryIn("1h")

    async def test(rig: Rig) -> None:
        good, bad = rig.add(holds), rig.add(fails)
        await rig.until(lambda: good.started_ns and bad.started_ns)
        for run in (good, bad):
            cancel(rig.worker, run)
        assert rig.worker.capacity.active == 2, "a thread cannot be interrupted"
        release.set()
        await rig.until(lambda: rig.worker.capacity.active == 0)
        assert [move.task_id for move in rig.done] == ["t0"], "it has succeeded"
        assert rig.dead == {"t1": "cancelled"}, "whatever it wanted, it does not run again"

    on_a_loop(board, test, concurrency=2)


def test_one_that_wants_no_dead_letter_leaves_none(board: Board) -> None:
    async def test(rig: Rig) -> None:
        run = rig.add(waits, no_archive=True)
        await rig.until(lambda: run.started_ns)
        cancel(rig.worker, run)
        await rig.until(lambda: Discarded in rig.worker.writes.completions[0].moves)
        assert not rig.dead

    on_a_loop(board, test)


def test_what_has_ended_has_ended(board: Board) -> None:
    async def returns(task: Task[Any]) -> None: ...

    async def test(rig: Rig) -> None:
        run = rig.add(returns)
        await rig.until(lambda: rig.done)
        cancel(rig.worker, run)
        assert (len(rig.done), rig.dead) == (1, {})

    on_a_loop(board, test)


def test_one_that_is_told_again_may_go_on_tidying_up(board: Board) -> None:
    """A supervisor that has reloaded has forgotten whom it told."""
    tidied = []

    async def tidies_up(task: Task[Any]) -> None:
        try:
            await asyncio.sleep(60)
        finally:
            tidied.append("begun")
            await asyncio.sleep(0.05)
            tidied.append("done")

    async def test(rig: Rig) -> None:
        run = rig.add(tidies_up)
        await rig.until(lambda: run.started_ns)
        cancel(rig.worker, run)
        await rig.until(lambda: tidied)
        cancel(rig.worker, run)
        await rig.until(lambda: rig.dead)
        assert tidied == ["begun", "done"]

    on_a_loop(board, test)


def test_what_comes_back_to_have_its_lease_verified_waits_for_that(board: Board) -> None:
    """Validation had blocked the loop, so the thread did not enter the handler. It came back while the worker
    waited for work, and was requeued as one that had waited too long: its arguments were validated again,
    which blocked the loop again, and so on. The handler never ran."""

    def returns(task: Task[Any]) -> None: ...

    async def test(rig: Rig) -> None:
        worker = rig.worker
        board.cells[Cell.LOOP_BEAT] = time.monotonic_ns() - 2 * 10**9
        run = rig.add(returns)
        run.claimed_ns -= int(2 * HELD_AFTER_S * 1e9)
        while worker.capacity.active:
            await wait_for_work(worker)
        assert list(worker.buffer) == [run]
        assert len(worker.writes.completions[0]) == 0, "nothing was requeued"
        board.cells[Cell.LOOP_BEAT] = run.verified_ns = time.monotonic_ns()
        start_buffered(worker)
        await rig.until(lambda: rig.done)

    on_a_loop(board, test)
