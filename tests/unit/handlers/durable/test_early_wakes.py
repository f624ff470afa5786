"""Which sleeps end early because the handler may have had more to do, and which are final."""

import asyncio
import contextlib
from contextvars import Context

import pytest

from chronosd import current_task
from chronosd.broker.tasks.steps import Wait
from chronosd.handlers.durable import parking
from chronosd.handlers.durable.early_wakes import EarlyWakes
from chronosd.handlers.outcome import Sleeping
from tests.support.rigs.attempts import Attempts

DAY = 86400
SHARED = {}


@pytest.fixture(autouse=True)
def short_grace(monkeypatch):
    monkeypatch.setattr(parking, "GRACE_S", 0.02)


async def nap(name="nap"):
    await current_task().sleep(name, DAY)


async def heartbeat():
    for _ in range(60_000):
        await asyncio.sleep(0.01)


async def queue_at(limit):
    async with limit:
        await current_task().step("mail", int)


async def queues_for_a_shared_semaphore():
    SHARED["limit"] = asyncio.Semaphore(0)
    await asyncio.gather(nap(), queue_at(SHARED["limit"]))


async def queues_for_a_semaphore_in_a_variable():
    limit = asyncio.Semaphore(0)
    await asyncio.gather(nap(), queue_at(limit))


async def queues_in_a_branch_that_is_awaited_later():
    SHARED["limit"] = asyncio.Semaphore(0)
    for branch in [asyncio.create_task(nap()), asyncio.create_task(queue_at(SHARED["limit"]))]:
        await branch


async def awaits_a_queue():
    queue = asyncio.Queue()
    await asyncio.gather(nap(), queue.get())


async def awaits_a_busy_branch():
    await asyncio.gather(nap(), heartbeat())


async def has_a_heartbeat():
    beat = asyncio.create_task(heartbeat())
    await nap()
    beat.cancel()


async def has_a_heartbeat_with_an_event():
    stop = asyncio.Event()

    async def beating():
        while not stop.is_set():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(stop.wait(), 600)

    beat = asyncio.create_task(beating())
    await nap()
    stop.set()
    await beat


async def limits_its_own_waits():
    limit = asyncio.Semaphore(2)

    async def branch(name):
        async with limit:
            await nap(name)

    await asyncio.gather(*map(branch, "abcde"))


async def limits_its_own_waits_with_a_lock_of_the_module():
    SHARED["limit"] = asyncio.Lock()

    async def branch(name):
        async with SHARED["limit"]:
            await nap(name)

    await asyncio.gather(*map(branch, "ab"))


def attempts_at(body):
    async def handler(task):
        await body()

    return Attempts(handler, wakes_early=True)


@pytest.mark.parametrize(
    "body",
    [
        queues_for_a_shared_semaphore,
        queues_for_a_semaphore_in_a_variable,
        queues_in_a_branch_that_is_awaited_later,
        awaits_a_queue,
        awaits_a_busy_branch,
    ],
)
def test_a_sleep_that_cuts_a_branch_off_ends_early_and_leaves_its_timer_open(body):
    attempts = attempts_at(body)
    assert attempts.one() == Sleeping("nap", 1)
    assert Wait.of(attempts.fields["step:nap"]).is_sleep


@pytest.mark.parametrize(
    "body",
    [
        nap,
        has_a_heartbeat,
        has_a_heartbeat_with_an_event,
        limits_its_own_waits,
        limits_its_own_waits_with_a_lock_of_the_module,
    ],
)
def test_other_sleeps_are_final(body):
    assert attempts_at(body).one().delay_s == pytest.approx(DAY, abs=600)


def test_a_sleep_outside_a_worker_is_final():
    async def handler(task):
        await awaits_a_queue()

    assert Attempts(handler).one() == Sleeping("nap", DAY)


def test_the_series_grows_until_the_wait_is_shorter_and_a_new_result_starts_it_again():
    stored, results, series = {}, {}, []
    for _ in range(6):
        wakes = EarlyWakes(stored, results)
        wakes.awake_until = 1.0
        sleep, fields = wakes.shortened(Sleeping("nap", 100), Wait(is_sleep=True))
        series.append((wakes.awake_s, sleep.delay_s))
        stored |= fields
    assert series == [(0, 1), (1, 4), (3, 16), (7, 64), (15, 100), (15, 100)]
    assert EarlyWakes(stored, {"step:mail": b"1"}).awake_s == 0


def test_a_final_sleep_leaves_no_timer_for_an_operator_to_end():
    wakes = EarlyWakes({}, {})
    wakes.awake_until = 1.0
    _, stored = wakes.shortened(Sleeping("nap", DAY), Wait(is_sleep=True))
    _, later = EarlyWakes(stored, {}).shortened(Sleeping("other", 60), None)
    assert [b'"timer":"nap"' in raw for raw in (*stored.values(), *later.values())] == [True, False]


def test_a_task_that_has_woken_early_stays_awake_for_its_turn_at_the_semaphore(monkeypatch):
    async def stranger(limit):
        await asyncio.sleep(0.1)
        limit.release()

    async def body():
        limit = asyncio.Semaphore(0)
        SHARED["stranger"] = asyncio.create_task(stranger(limit), context=Context())
        await asyncio.gather(nap(), queue_at(limit))

    monkeypatch.setattr(EarlyWakes, "awake_s", 3600)
    attempts = attempts_at(body)
    assert attempts.one().delay_s == pytest.approx(DAY, abs=600)
    assert "step:mail" in attempts.fields
