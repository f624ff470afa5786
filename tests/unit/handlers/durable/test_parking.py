"""When the attempt of an async handler sleeps. That rests on private parts of asyncio, in every Python."""

import asyncio
import contextlib
import gc
import warnings
from datetime import UTC, datetime, timedelta
from uuid import uuid4

import anyio
import pytest
import uvloop

from chronosd import current_task
from chronosd.errors import Sleep
from chronosd.handlers.outcome import Sleeping, Succeeded
from chronosd.testing import make_task, run, run_async
from tests.support.rigs.attempts import Attempts
from tests.support.waiting import LONG_S

DAY = 86400


@pytest.fixture(autouse=True)
def leaves_nothing(caplog):
    """No coroutine that was never awaited, and no exception that was never retrieved."""
    gc.collect()
    caplog.clear()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", RuntimeWarning)
        yield
        gc.collect()
    assert [str(one.message) for one in caught if one.category is RuntimeWarning] == []
    assert [one.getMessage() for one in caplog.get_records("call") if one.name == "asyncio"] == []


async def nap(name="nap"):
    await current_task().sleep(name, DAY)
    return name


async def with_gather():
    return await asyncio.gather(nap("a"), asyncio.gather(nap("b"), nap("c")), return_exceptions=True)


async def with_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(nap("a"))
        group.create_task(nap("b"))


async def with_anyio():
    async with anyio.create_task_group() as group:
        group.start_soon(nap, "a")
        group.start_soon(nap, "b")


async def with_task():
    await asyncio.create_task(nap())


async def with_wait():
    await asyncio.wait([asyncio.create_task(nap(name)) for name in "ab"])


async def with_wait_for():
    await asyncio.wait_for(nap(), 600)


async def with_as_completed():
    for one in asyncio.as_completed([nap("a"), nap("b")]):
        await one


async def with_shield():
    await asyncio.shield(nap())


async def with_lock():
    lock = asyncio.Lock()

    async def locked(name):
        async with lock:
            await nap(name)

    await asyncio.gather(locked("a"), locked("b"))


class Pool:
    def __init__(self):
        self.slots = asyncio.Semaphore(2)

    async def use(self, name):
        async with self.slots:
            await nap(name)


async def with_semaphore():
    await asyncio.gather(*map(Pool().use, "abcde"))


async def with_queue():
    queue = asyncio.Queue()

    async def produce():
        queue.put_nowait(await nap())

    await asyncio.gather(produce(), queue.get())


async def with_generator():
    async def names():
        yield await with_group()

    return [one async for one in names()]


async def with_step_around():
    await current_task().step("outer", with_group)


SHAPES = [value for name, value in list(globals().items()) if name.startswith("with_")]


@pytest.mark.parametrize("shape", SHAPES)
def test_branches_that_wait_for_each_other_sleep_without_the_grace_period(shape, caplog):
    cleaned = []

    async def handler(task):
        try:
            await shape()
        finally:
            await task.step("clean up", cleaned.append, task.attempt)

    attempts = Attempts(handler)
    assert attempts.until_awake() == Succeeded()
    assert cleaned == [attempts.count]
    assert attempts.count > 1
    assert "still busy" not in caplog.text


@pytest.mark.parametrize("run_loop", [asyncio.run, uvloop.run])
def test_the_task_of_a_test_goes_on_after_its_handler_has_slept(run_loop, caplog):
    async def handler(task):
        await with_group()

    async def main():
        outcome = await run_async(handler)
        await asyncio.sleep(0)
        return outcome, asyncio.current_task().cancelling(), len(asyncio.all_tasks())

    assert run_loop(main()) == (Sleeping("a", DAY), 0, 1)
    assert "still busy" not in caplog.text


def test_steps_of_other_branches_finish_before_the_sleep():
    calls = []

    async def work(number):
        calls.append(number)
        await asyncio.sleep(number / 100)

    async def handler(task):
        async def branch(number):
            await task.step(f"work {number}", work, number)
            await asyncio.sleep(0.01)  # outside a step
            await task.step(f"thread {number}", asyncio.to_thread, calls.append, -number)
            await nap(f"nap {number}")

        await asyncio.gather(*map(branch, range(1, 6)))

    attempts = Attempts(handler)
    assert isinstance(attempts.one(), Sleeping)
    assert sorted(calls) == [-5, -4, -3, -2, -1, 1, 2, 3, 4, 5]
    assert attempts.until_awake() == Succeeded()
    assert len(calls) == 10


def test_concurrent_sleeps_overlap():
    async def handler(task):
        await asyncio.gather(task.sleep("long", DAY), task.sleep("short", 60))

    attempts = Attempts(handler)
    assert attempts.one() == Sleeping("short", 60)
    rest = attempts.one()
    assert rest.name == "long"
    assert DAY - 600 < rest.delay_s < DAY
    assert attempts.one() == Succeeded()


def test_a_sleep_ends_in_place_while_a_step_waits_for_it():
    async def handler(task):
        slept = asyncio.Event()

        async def branch():
            await task.sleep("nap", 0.01)
            slept.set()

        await asyncio.gather(branch(), task.step("wait", slept.wait))

    assert run(handler) == Succeeded()


def test_a_heartbeat_delays_the_sleep_by_half_of_the_timeout_at_most_and_is_reported(caplog):
    async def heartbeat():
        for _ in range(60_000):
            await asyncio.sleep(0.01)

    async def handler(task):
        await asyncio.gather(heartbeat(), nap())

    assert Attempts(handler, timeout_s=0.4).one() == Sleeping("nap", DAY)
    assert "heartbeat is still busy outside a step" in caplog.text


def test_a_task_that_a_library_has_started_outlives_the_sleep():
    background = []

    async def handler(task):
        background.append(asyncio.create_task(asyncio.Event().wait()))
        await with_group()

    async def main():
        outcome = await run_async(handler, deadline=datetime.now(UTC) + timedelta(seconds=0.2))
        await asyncio.sleep(0.01)
        return outcome.name, background[0].done()

    assert asyncio.run(main()) == ("a", False)


def test_a_step_that_swallows_the_sleep_within_it_stores_nothing():
    async def swallows():
        with contextlib.suppress(BaseException):
            return await nap()

    async def handler(task):
        return await task.step("outer", swallows)

    assert Attempts(handler).until_awake() == Succeeded(b'"nap"')


async def as_statement(task, calls):
    task.sleep("nap", 60)
    calls.append("plain code")


async def assigned(task, calls):
    _ = task.sleep("nap", 60)
    await task.step("early", calls.append, "step")


async def returned_by_a_helper(task, calls):
    (lambda: task.sleep("nap", 60))()


@pytest.mark.parametrize("forgetful", [as_statement, assigned, returned_by_a_helper])
def test_a_sleep_without_await_sleeps(forgetful):
    calls = []

    async def handler(task):
        await forgetful(task, calls)

    attempts = Attempts(handler)
    assert (attempts.one(), calls) == (Sleeping("nap", 60), [])
    assert attempts.one() == Succeeded()


def test_a_sleep_in_a_task_of_its_own_does_not_hold_up_a_step():
    calls = []

    async def handler(task):
        napping = asyncio.create_task(task.sleep("nap", 60))
        await task.step("work", calls.append, "work")
        await napping

    attempts = Attempts(handler)
    assert (attempts.one(), calls) == (Sleeping("nap", 60), ["work"])
    assert attempts.one() == Succeeded()


def test_a_handler_that_a_test_calls_directly_raises_the_sleep():
    async def handler(task):
        await asyncio.gather(task.sleep("a", 60), task.sleep("b", 1))

    with pytest.raises(Sleep) as caught:
        asyncio.run(handler(make_task(None)))
    assert (caught.value.name, caught.value.delay_s) == ("b", 1)


def test_a_sleep_after_a_failed_group_is_not_taken_for_the_cancellation_of_the_test():
    async def handler(task):
        with contextlib.suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(task.step("fails", int, "x"))
        await with_gather()

    assert run(handler).delay_s == DAY


async def joined_by_wait(first, second):
    await asyncio.wait([first, second])


async def joined_in_turn(first, second):
    await first
    await second


async def only_one_joined(first, second):
    await first


@pytest.mark.parametrize("join", [joined_by_wait, joined_in_turn, only_one_joined])
def test_a_branch_at_rest_ends_with_its_attempt_and_releases_what_it_holds(join):
    lock = asyncio.Lock()

    async def handler(task):
        ready = asyncio.Event()

        async def first():
            await nap()
            ready.set()

        async def second():
            async with lock:
                await ready.wait()

        await join(asyncio.create_task(first()), asyncio.create_task(second()))

    async def main():
        outcome = await run_async(handler)
        await asyncio.wait_for(lock.acquire(), LONG_S)
        return outcome

    assert asyncio.run(main()) == Sleeping("nap", DAY)


def test_the_consumer_of_a_library_is_not_taken_for_a_branch_at_rest():
    class Library:
        def start(self):
            self.queue = asyncio.Queue()
            self.consumer = asyncio.create_task(self.queue.get())

    library = Library()

    async def handler(task):
        library.start()
        await with_group()

    async def main():
        await run_async(handler)
        await asyncio.sleep(0.01)
        return library.consumer.done()

    assert not asyncio.run(main())


def test_branches_that_a_frozen_attempt_starts_end_quietly():
    calls = []

    async def handler(task):
        async def branch(name):
            await task.step(name, calls.append, name)

        try:
            await nap()
        finally:
            await asyncio.wait([asyncio.create_task(branch("a"))])
            await asyncio.gather(branch("b"), task.step("c", calls.append, "c"))

    assert (run(handler), calls) == (Sleeping("nap", DAY), [])


async def first_completed():
    await asyncio.wait([asyncio.create_task(nap(name)) for name in "ab"], return_when=asyncio.FIRST_COMPLETED)


async def in_order_of_completion():
    for finished in asyncio.as_completed([nap("a"), nap("b")]):
        await finished


async def within_timeout():
    async with asyncio.timeout(3600):
        await with_gather()


async def within_wait_for():
    await asyncio.wait_for(nap(), 3600)


async def wait_with_timeout():
    await asyncio.wait([asyncio.create_task(nap())], timeout=3600)


async def after_timeout():
    async with asyncio.timeout(3600) as limit:
        await asyncio.sleep(0)
    async with asyncio.timeout(None):
        await asyncio.wait([asyncio.create_task(nap(name)) for name in "ab"])
    return limit


@pytest.mark.parametrize(
    ("body", "construct"),
    [
        (first_completed, None),
        (in_order_of_completion, None),
        (within_timeout, "asyncio.timeout"),
        (within_wait_for, "the timeout of asyncio.wait_for"),
        (wait_with_timeout, "the timeout of asyncio.wait"),
        (after_timeout, None),
        (with_gather, None),
        (with_group, None),
    ],
)
def test_a_sleep_inside_a_native_time_limit_gets_one_warning(caplog, body, construct):
    async def handler(task):
        await body()

    kind = str(uuid4())
    assert [type(run(handler, kind=kind)) for _ in range(2)] == [Sleeping] * 2
    assert len(caplog.messages) == bool(construct)
    assert all(f"inside {construct}, " in text and "use task.first" in text for text in caplog.messages)


@pytest.mark.parametrize("holder", ["variable", "collection"])
def test_a_busy_branch_ends_with_the_attempt_if_a_variable_holds_it(holder):
    started = []

    async def handler(task):
        started.append(asyncio.create_task(asyncio.sleep(3600)))
        beat = started[0] if holder == "variable" else [started[0]]  # a library's own list, say
        await nap()
        return beat

    async def main():
        outcome = await run_async(handler, deadline=datetime.now(UTC) + timedelta(seconds=0.1))
        for _ in range(20):
            await asyncio.sleep(0)
        return outcome, started[0].cancelled()

    assert asyncio.run(main()) == (Sleeping("nap", DAY), holder == "variable")
