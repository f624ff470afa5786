"""Running handlers on a real loop with a real board, without Redis."""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Annotated, Any

import pytest
from pydantic import AfterValidator

from chronosd import log
from chronosd.broker.message import Message
from chronosd.errors import RetryIn, SkipRetry
from chronosd.handlers.loading.load import make_handler
from chronosd.handlers.outcome import SUCCEEDED, Failed, Outcome, Postponed, Rejected, Succeeded
from chronosd.ipc.board import Board, Cell, RowState
from chronosd.task import Task
from chronosd.worker.execution import durable
from chronosd.worker.execution.run import Cancelled, Run
from tests.support.rigs.executor import SLOTS, Rig
from tests.support.waiting import LONG_S, wait_until


@pytest.fixture
def board(tmp_path: Path) -> Iterator[Board]:
    one = Board.create(tmp_path / "board", SLOTS, consumer="c", queues=["q"])
    yield one
    one.close()


def on_a_loop(board: Board, test: Callable[[Rig], Awaitable[None]], limit: int = 4) -> None:
    async def main() -> None:
        await test(Rig(board, limit))

    asyncio.run(main())


@pytest.mark.parametrize("is_async", [True, False])
def test_a_run_has_started_before_it_reads_a_long_output(board: Board, monkeypatch, is_async: bool) -> None:
    """The supervisor requeues the unstarted runs of a blocked worker, each time that it reads the output."""
    states = []
    monkeypatch.setattr(
        durable, "open_if_needed", lambda *_: states.extend(row.state for row in board.read())
    )

    async def nothing(task: Task[Any]) -> None: ...

    async def test(rig: Rig) -> None:
        assert await rig.of(nothing if is_async else lambda task: None, stored={"out:0": b""}) == SUCCEEDED

    on_a_loop(board, test)
    assert states == [RowState.RUNNING]


def test_what_an_async_handler_returns_is_its_result(board: Board) -> None:
    async def nothing(task: Task[Any]) -> None: ...

    async def value(task: Task[Any]) -> Any:
        await asyncio.sleep(0)
        return {"b": 1}

    async def test(rig: Rig) -> None:
        assert await rig.of(nothing) == Succeeded(None)
        assert await rig.of(value) == Succeeded(b'{"b":1}')
        assert rig.executor.running == set()

    on_a_loop(board, test)


def test_a_sync_handler_runs_in_a_thread(board: Board) -> None:
    def where(task: Task[Any]) -> Any:
        return threading.current_thread() is not threading.main_thread()

    async def test(rig: Rig) -> None:
        assert await rig.of(where) == Succeeded(b"true")
        assert rig.executor.running == set()

    on_a_loop(board, test)


def test_the_handler_sees_its_task(board: Board) -> None:
    seen: list[Task[Any]] = []

    async def look(task: Task[Any]) -> None:
        seen.append(task)
        assert log.current_task() is task

    def thread(task: Task[Any]) -> None:
        seen.append(task)
        assert log.current_task() is task

    async def test(rig: Rig) -> None:
        for func in (look, thread):
            before = time.time()
            assert await rig.of(func, timeout=100.0, retried=2, max_retry=9) == Succeeded(None)
            task = seen[-1]
            assert (task.id, task.kind, task.queue, task.args) == ("id", "k", "q", {"a": 1})
            assert (task.attempt, task.retried, task.max_retry, task.state) == (3, 2, 9, "state")
            assert task.deadline_at is not None
            assert 99 <= task.deadline_at - before <= 102
        assert log.current_task() is None

    on_a_loop(board, test)


def test_the_board_follows_a_run(board: Board) -> None:
    async def test(rig: Rig) -> None:
        gate = asyncio.Event()

        async def wait(task: Task[Any]) -> None:
            await gate.wait()

        one = rig.run(wait, timeout=10.0)
        assert [s.state for s in board.read()] == [RowState.CLAIMED]
        await asyncio.sleep(0)
        (slot,) = board.read()
        assert slot.state is RowState.RUNNING
        assert slot.deadline_ns - slot.started_ns == 10 * 10**9
        gate.set()
        await rig.outcome(one)
        assert board.read()[0].state is RowState.RUNNING  # what it ended in is for the fetcher to say

    on_a_loop(board, test)


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (ValueError("x"), Failed("ValueError: x")),
        (SkipRetry("never"), Rejected("never")),
        (RetryIn(5, "later"), Postponed(5.0, True, "later")),
        (RetryIn("1m", "free", charge=False), Postponed(60.0, False, "free")),
        (SystemExit(3), Failed("SystemExit: 3")),
        (KeyboardInterrupt(), Failed("KeyboardInterrupt")),
        (GeneratorExit(), Failed("GeneratorExit")),
        (StopAsyncIteration(), Failed("StopAsyncIteration")),
        (
            BaseExceptionGroup("g", [SystemExit(1)]),
            Failed("BaseExceptionGroup: g (1 sub-exception): SystemExit: 1"),
        ),
    ],
    ids=lambda e: type(e).__name__,
)
def test_what_a_handler_raises_is_its_outcome(board: Board, error: BaseException, outcome: Outcome) -> None:
    async def at_once(task: Task[Any]) -> None:
        raise error

    async def later(task: Task[Any]) -> None:
        await asyncio.sleep(0)
        raise error

    def thread(task: Task[Any]) -> None:
        raise error

    async def test(rig: Rig) -> None:
        for func in (at_once, later, thread):
            assert await rig.of(func) == outcome
        assert board.cells[Cell.CURRENT] == 0

    on_a_loop(board, test)


def test_a_handlers_own_cancellation_is_a_failure_of_its_task(board: Board) -> None:
    async def raises(task: Task[Any]) -> None:
        raise asyncio.CancelledError("mine")

    async def cancels_itself(task: Task[Any]) -> None:
        current = asyncio.current_task()
        assert current is not None
        current.cancel()
        await asyncio.sleep(10)

    async def awaits_a_cancelled(task: Task[Any]) -> None:
        future = asyncio.get_running_loop().create_future()
        future.cancel()
        await future

    async def test(rig: Rig) -> None:
        for func in (raises, cancels_itself, awaits_a_cancelled):
            outcome = await rig.of(func)
            assert isinstance(outcome, Failed)
            assert "cancelled" in outcome.error

    on_a_loop(board, test)


def test_the_workers_cancellation_is_told_from_the_handlers(board: Board) -> None:
    async def sleeps(task: Task[Any]) -> None:
        await asyncio.sleep(10)

    async def converts(task: Task[Any]) -> None:
        try:
            await asyncio.sleep(10)
        except BaseException:
            raise OSError("connection lost") from None

    async def chooses(task: Task[Any]) -> None:
        try:
            await asyncio.sleep(10)
        except asyncio.CancelledError:
            raise SkipRetry("no more") from None

    async def returns(task: Task[Any]) -> Any:
        try:
            await asyncio.sleep(10)
        except asyncio.CancelledError:
            return "done"

    timed_out = Failed("TimeoutError: timed out after 1m")
    converted = Failed("TimeoutError: timed out after 1m; then OSError: connection lost")
    table: dict[tuple[Any, Cancelled], Outcome | None] = {
        (sleeps, Cancelled.TIMEOUT): timed_out,
        (sleeps, Cancelled.DRAIN): None,
        (sleeps, Cancelled.LOST): None,
        (converts, Cancelled.TIMEOUT): converted,
        (converts, Cancelled.DRAIN): None,
        (converts, Cancelled.LOST): None,
        (chooses, Cancelled.TIMEOUT): Rejected("no more"),
        (chooses, Cancelled.DRAIN): Rejected("no more"),
        (chooses, Cancelled.LOST): None,
        (returns, Cancelled.TIMEOUT): Succeeded(b'"done"'),
        (returns, Cancelled.DRAIN): Succeeded(b'"done"'),
        (returns, Cancelled.LOST): None,
    }

    async def test(rig: Rig) -> None:
        for (func, why), outcome in table.items():
            one = rig.run(func)
            await asyncio.sleep(0)
            rig.executor.cancel(one, why)
            assert await rig.outcome(one) == outcome, (func, why)
            assert one.dropped is (why is Cancelled.LOST)

    on_a_loop(board, test)


@pytest.mark.parametrize("why", list(Cancelled))
@pytest.mark.parametrize("sync", [False, True])
def test_a_run_that_is_cancelled_before_its_handler_is_entered_does_not_vanish(
    board: Board, why: Cancelled, sync: bool
) -> None:
    """asyncio ends a task that is cancelled before its first step without running any of its code: nobody
    was told, the slot stayed taken, and a drain waited for ever.
    """
    entered: list[str] = []

    async def handler(task: Task[Any]) -> None:
        entered.append(task.id)

    def thread(task: Task[Any]) -> None:
        entered.append(task.id)

    async def test(rig: Rig) -> None:
        held = Held()
        if sync:
            for _ in range(4):  # every thread is busy, so that the next one waits
                rig.run(held)
        one = rig.run(thread if sync else handler)
        rig.executor.cancel(one, why)
        held.released.set()
        await rig.until(lambda: bool(rig.back))
        assert rig.back == [one]
        assert one not in [run for run, _ in rig.ended]
        assert entered == []
        assert one not in rig.executor.running
        assert board.read_row(one.board_row).state is RowState.CLAIMED  # type: ignore[union-attr]

    on_a_loop(board, test)


def test_a_timeout_cancels_an_async_handler_however_it_was_armed(board: Board) -> None:
    async def sleeps(task: Task[Any]) -> None:
        await asyncio.sleep(10)

    async def test(rig: Rig) -> None:
        for arm in (rig.executor.arm_timeout, lambda _: rig.executor.beat()):
            one = rig.run(sleeps, timeout=0.05)
            arm(one)
            assert one.timer is None, "its clock starts when its handler is entered"
            await asyncio.sleep(0.02)
            arm(one)
            arm(one)
            assert one.timer is None or one.timer.when() < asyncio.get_running_loop().time() + 0.1
            assert await rig.outcome(one) == Failed("TimeoutError: timed out after 50ms")

    on_a_loop(board, test)


class Held:
    """A sync handler that ends when it is released."""

    def __init__(self) -> None:
        self.entered, self.released = threading.Event(), threading.Event()

    def __call__(self, task: Task[Any]) -> None:
        self.entered.set()
        self.released.wait(LONG_S)


def test_a_thread_has_no_timer(board: Board) -> None:
    async def test(rig: Rig) -> None:
        one = rig.run(held := Held(), timeout=0.01)
        await asyncio.to_thread(held.entered.wait)
        rig.executor.beat()
        assert one.timer is None
        rig.executor.cancel(one, Cancelled.TIMEOUT)
        held.released.set()
        assert await rig.outcome(one) == Succeeded(None)

    on_a_loop(board, test)


def test_the_result_of_a_thread_is_dropped_where_its_lease_is_lost(board: Board) -> None:
    async def test(rig: Rig) -> None:
        one = rig.run(held := Held())
        await asyncio.to_thread(held.entered.wait)
        rig.executor.cancel(one, Cancelled.LOST)
        held.released.set()
        assert await rig.outcome(one) is None
        assert one.dropped

    on_a_loop(board, test)


def test_no_handler_is_entered_after_a_standstill_of_the_loop(board: Board) -> None:
    """What was claimed before it may have been handed back by the supervisor meanwhile."""
    entered: list[str] = []

    async def handler(task: Task[Any]) -> None:
        entered.append(task.id)

    def thread(task: Task[Any]) -> None:
        entered.append(task.id)

    async def test(rig: Rig) -> None:
        board.cells[Cell.LOOP_BEAT] = time.monotonic_ns() - 2 * 10**9
        runs = [rig.run(handler), rig.run(thread)]
        await rig.until(lambda: len(rig.back) == 2)
        board.cells[Cell.LOOP_BEAT] = time.monotonic_ns()
        # the beat goes again: but these two are still older than the standstill
        rig.back.clear()
        for one in runs:
            rig.executor.start(one)
        await rig.until(lambda: len(rig.back) == 2)
        assert entered == []
        for one in runs:
            one.verified_ns = time.monotonic_ns()
            rig.executor.start(one)
            assert await rig.outcome(one) == Succeeded(None)

    on_a_loop(board, test)


def test_a_payload_that_does_not_validate_rejects_the_task(board: Board) -> None:
    async def typed(task: Task[dict[str, int]]) -> None: ...

    def thread(task: Task[dict[str, int]]) -> None: ...

    async def test(rig: Rig) -> None:
        for func in (typed, thread):
            for payload in (b"", b"{", b'{"a":"b"}', b"[" * 100_000):
                outcome = await rig.of(func, payload=payload)
                assert isinstance(outcome, Rejected)
                assert 0 < len(outcome.error) <= 2000
                assert rig.executor.running == set()
                assert board.cells[Cell.CURRENT] == 0

    on_a_loop(board, test)


def test_while_arguments_are_validated_the_board_says_whose_they_are(board: Board) -> None:
    """What blocked the loop there, or crashed, was taken for a task that had not begun."""
    seen: list[tuple[bool, RowState]] = []

    def look(value: Any) -> Any:
        assert board.current is not None
        seen.append((board.current.deadline_ns > time.monotonic_ns(), board.current.state))
        return value

    async def handler(task: Task[Any]) -> Any:
        return task.args

    def thread(task: Task[Any]) -> Any:
        return task.args

    async def test(rig: Rig) -> None:
        for func in (handler, thread):
            made = make_handler("k", func, declared_type=Annotated[dict[str, int], AfterValidator(look)])
            assert await rig.of(made) == Succeeded(b'{"a":1}')
        assert seen == [(True, RowState.RUNNING)] * 2

    on_a_loop(board, test)


@pytest.mark.parametrize("error", [OSError("x"), SystemExit(1), KeyboardInterrupt(), RecursionError()])
def test_a_validator_may_raise_whatever_it_likes(board: Board, error: BaseException) -> None:
    def fails(value: Any) -> Any:
        raise error

    async def handler(task: Task[Any]) -> None: ...

    async def test(rig: Rig) -> None:
        made = make_handler("k", handler, declared_type=Annotated[Any, AfterValidator(fails)])
        outcome = await rig.of(made)
        assert isinstance(outcome, Rejected)
        assert type(error).__name__ in outcome.error

    on_a_loop(board, test)


def test_an_awaitable_that_nobody_awaited_is_no_success(board: Board) -> None:
    async def other() -> None: ...

    def forgot(task: Task[Any]) -> Any:
        return other()

    async def returns_one(task: Task[Any]) -> Any:
        return other()

    async def test(rig: Rig) -> None:
        for func in (forgot, returns_one):
            outcome = await rig.of(func)
            assert isinstance(outcome, Rejected)
            assert "await" in outcome.error

    on_a_loop(board, test)


def test_a_generator_behind_a_wrapper_is_no_success(board: Board) -> None:
    def work() -> Any:
        yield

    async def async_work() -> Any:
        yield

    async def async_wrapper(task: Task[Any]) -> Any:
        return async_work()

    def annotated(task: Task[Any]) -> Iterator[str]:
        return map(str, work())

    async def test(rig: Rig) -> None:
        for func in (lambda task: work(), lambda task: async_work(), async_wrapper, annotated):
            outcome = await rig.of(func, retention=0)
            assert isinstance(outcome, Rejected)
            assert "generator or iterator, which has not run" in outcome.error
        assert await rig.of(lambda task: (object() for _ in "unused"), retention=0) is SUCCEEDED

    on_a_loop(board, test)


def test_threads_are_made_as_needed_and_never_more_than_the_limit(board: Board) -> None:
    at_once: list[int] = []
    busy = 0
    lock = threading.Lock()

    def work(task: Task[Any]) -> None:
        nonlocal busy
        with lock:
            busy += 1
            at_once.append(busy)
        wait_until(lambda: len(at_once) >= 3)
        time.sleep(0.02)
        with lock:
            busy -= 1

    def threads() -> int:
        return sum(thread.name.startswith("handler-") for thread in threading.enumerate())

    async def test(rig: Rig) -> None:
        before = threads()
        for _ in range(3):
            await rig.of(lambda task: None)
        assert threads() - before == 1, "one was free each time"
        runs = [rig.run(work) for _ in range(10)]
        for one in runs:
            assert await rig.outcome(one) == Succeeded(None)
        assert max(at_once) == 3
        assert threads() - before == 3

    on_a_loop(board, test, limit=3)


def test_every_result_of_a_thread_arrives(board: Board) -> None:
    async def test(rig: Rig) -> None:
        handler = make_handler("k", lambda task: None)
        count = 2000
        for i in range(count):
            now_ns = time.monotonic_ns()
            one = Run(0, b"1-%d" % i, 0, Message("id", "k", "q", b"1"), handler, 0, now_ns, now_ns)
            rig.executor.start(one)
        await rig.until(lambda: len(rig.ended) == count)
        assert rig.executor.running == set()

    on_a_loop(board, test)
