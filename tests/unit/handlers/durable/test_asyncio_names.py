"""asyncio's private names and frames still tell what a branch waits for, on both event loops."""

import asyncio
import gc

import anyio
import pytest
import uvloop

from chronosd.handlers.durable.branches import Snapshot, awaiting, gather_of, is_held_elsewhere
from chronosd.handlers.durable.reactions import _has_passed_on
from chronosd.worker.execution.hidden_tasks import hide
from tests.support.rigs.attempts import Attempts
from tests.support.waiting import LONG_S


@pytest.fixture(params=[asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def run(request):
    return request.param


async def started(coroutine):
    """Returns an asyncio task that has run until it, and the tasks that it creates, are suspended."""
    branch = asyncio.create_task(coroutine)
    for _ in range(5):
        await asyncio.sleep(0)
    return branch


async def forever(children=None):
    if children is not None:
        children.append(asyncio.current_task())
    await asyncio.Future()


async def directly(child):
    await asyncio.create_task(child)


async def gather(child):
    await asyncio.gather(child)


async def shield(child):
    await asyncio.shield(child)


async def wait(child):
    await asyncio.wait([asyncio.create_task(child)], timeout=LONG_S)


async def wait_for(child):
    await asyncio.wait_for(asyncio.create_task(child), LONG_S)


async def as_completed(child):
    for result in asyncio.as_completed([child]):
        await result


async def task_group(child):
    async with asyncio.TaskGroup() as group:
        group.create_task(child)


async def anyio_task_group(child):
    async with anyio.create_task_group() as group:
        group.start_soon(lambda: child)


async def timeout(child):
    async with asyncio.timeout(LONG_S):
        await directly(child)


@pytest.mark.parametrize(
    "join", [directly, gather, shield, wait, wait_for, as_completed, task_group, anyio_task_group]
)
def test_a_branch_that_waits_for_a_parked_branch_is_idle(run, join):
    async def main():
        root = await started(join(forever(children := [])))
        assert awaiting(children[0], [root]) == [root]
        assert Snapshot(None, root, children).busy() == []

    run(main())


def test_a_branch_that_waits_for_an_unknown_future_is_busy(run):
    async def main():
        root = await started(forever())
        assert Snapshot(None, root, []).busy() == [root]

    run(main())


def test_a_branch_that_waits_for_the_end_of_a_cancelled_branch_is_idle(run):
    async def cleaning_up():
        try:
            await forever()
        finally:
            await forever()

    async def main():
        child = await started(cleaning_up())
        root = await started(asyncio.wait_for(child, 0))
        assert awaiting(child, [root]) == [root]

    run(main())


@pytest.mark.parametrize(
    ("join", "limits", "timeouts"),
    [
        (directly, set(), []),
        (timeout, {"asyncio.timeout"}, []),
        (wait, {"the timeout of asyncio.wait"}, [LONG_S]),
        (wait_for, {"the timeout of asyncio.wait_for"}, []),
    ],
)
def test_a_time_limit_around_a_parked_branch_is_found(run, join, limits, timeouts):
    async def main():
        root = await started(join(forever(children := [])))
        snapshot = Snapshot(None, root, children)
        assert (snapshot.time_limits(), snapshot.wait_timeouts()) == (limits, timeouts)

    run(main())


@pytest.mark.parametrize("kind", [asyncio.Lock, asyncio.Semaphore])
def test_the_holder_of_a_lock_and_its_waiter_are_found(run, kind):
    async def main():
        lock = kind()

        async def hold():
            async with lock:
                await forever()

        holder, waiter = await started(hold()), await started(hold())
        snapshot = Snapshot(None, waiter, [holder])
        assert (snapshot.locks(), snapshot.busy()) == ({id(lock)}, [])
        assert is_held_elsewhere([id(lock)], [waiter])
        assert not is_held_elsewhere([id(lock)], [holder, waiter])

    run(main())


def test_the_steps_of_one_gather_are_told_from_those_of_another():
    async def handler(task):
        async def find():
            await asyncio.sleep(0)
            calls.append(gather_of(asyncio.current_task()))

        await asyncio.gather(task.step("a", find), task.step("b", find))
        await asyncio.gather(task.step("c", find))

    calls = []
    Attempts(handler).one()
    a, b, c = calls
    assert a is b
    assert None not in (a, c)
    assert a is not c


def test_a_failed_branch_has_passed_its_error_on_once_that_is_retrieved(run):
    async def fail():
        raise KeyError

    async def main():
        branch = await started(fail())
        before = _has_passed_on(branch)
        branch.exception()
        assert (before, _has_passed_on(branch)) == (False, True)

    run(main())


def test_a_sleep_behind_a_shield_is_not_logged_as_an_error(caplog):
    async def handler(task):
        await asyncio.shield(task.sleep("pause", 3600))

    Attempts(handler).one()
    gc.collect(0)
    assert [record.message for record in caplog.records if record.name == "asyncio"] == []


def test_a_hidden_task_is_not_among_all_tasks(run):
    async def main():
        hidden, shown = await started(forever()), await started(forever())
        hide(hidden)
        assert asyncio.all_tasks() == {asyncio.current_task(), shown}
        hidden.cancel()
        await asyncio.wait([hidden])

    run(main())
