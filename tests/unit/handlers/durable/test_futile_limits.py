"""A time limit of asyncio that is meant for a wait is refused, and a budget for each attempt is not."""

import asyncio

import pytest

from chronosd.handlers.outcome import Rejected, Sleeping
from chronosd.testing import RecordingClient
from tests.support.rigs.attempts import Attempts

DAY_S = 86400


async def around_sleep(task):
    await asyncio.wait_for(task.sleep("nap", DAY_S), 60)


async def around_signal(task):
    try:
        await asyncio.wait_for(task.wait_for("approval", timeout=None), 400 * DAY_S)
    except Exception:
        return "given up"


async def around_gather(task):
    await asyncio.wait_for(asyncio.gather(task.sleep("a", 1), task.sleep("b", DAY_S)), 60)


async def beyond_the_attempt(task):
    async with asyncio.timeout(3600):
        await task.sleep("nap", DAY_S)


@pytest.mark.parametrize("handler", [around_sleep, around_signal, around_gather, beyond_the_attempt])
def test_a_limit_that_would_never_expire_archives_the_task(handler):
    outcome = Attempts(handler, client=RecordingClient().sync_and_async()[1]).one()
    assert type(outcome) is Rejected
    assert "use the `timeout` of task.wait_for or task.first" in outcome.error


async def naps(task):
    await task.sleep("nap", DAY_S)


async def budget_in_handler(task):
    async with asyncio.timeout(60):
        await task.sleep("nap", DAY_S)


async def budget_around_handler(task):
    await asyncio.wait_for(naps(task), 60)


async def budget_above_the_timeout(task):
    async with asyncio.timeout(3600):
        await naps(task)


async def longer_than_its_wait(task):
    await asyncio.gather(asyncio.wait_for(task.sleep("short", 30), 60), naps(task))


@pytest.mark.parametrize(
    "handler", [budget_in_handler, budget_around_handler, budget_above_the_timeout, longer_than_its_wait]
)
def test_a_budget_for_each_attempt_lets_the_task_sleep(handler):
    assert type(Attempts(handler).one()) is Sleeping
