"""`RateLimited` ends the attempt like a wait, so that no step undoes the work of a task that continues."""

import asyncio

import pytest

from chronosd import RateLimited, SkipRetry, State, connect, current_task, handler
from chronosd.handlers.outcome import Postponed, Rejected, Succeeded
from chronosd.testing import Clock, RecordingClient
from tests.support.apps.application import own_application as own_application
from tests.support.rigs.attempts import Attempts

HELD = Postponed(7, False, "rate limited", hold_s=7)

effects: list[str] = []


@pytest.fixture(autouse=True)
def _forget_effects():
    effects.clear()


def step(name):
    return current_task().step(name, effects.append, name)


def fail_once(name, error=None):
    effects.append(name)
    if effects.count(name) == 1:
        raise error or RateLimited(7)


async def in_a_step():
    await current_task().step("ship", fail_once, "ship")


async def in_plain_code():
    fail_once("ship")


async def in_a_nested_step():
    await current_task().step("outer", in_a_step)


async def in_a_task_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(in_a_step())


async def in_a_group_with_another_error():
    errors = ExceptionGroup("", [OSError(), RateLimited(7)])
    await current_task().step("ship", fail_once, "ship", errors)


async def for_the_error_of_a_step():
    try:
        await current_task().step("ship", fail_once, "ship", OSError())
    except OSError:
        raise RateLimited(7) from None


async def for_the_error_of_a_nested_step():
    async def outer():
        try:
            await current_task().step("ship", fail_once, "ship", OSError())
        except OSError as error:
            await current_task().step("log", str)
            raise RateLimited(7) from error

    await current_task().step("outer", outer)


async def for_the_unhandled_error_of_a_nested_step():
    await current_task().step("outer", for_the_error_of_a_step)


async def swallowed_by_gather():
    await asyncio.gather(in_a_step(), return_exceptions=True)


@pytest.mark.parametrize(
    "ship",
    [
        *(in_a_step, in_plain_code, in_a_nested_step, in_a_task_group, in_a_group_with_another_error),
        *(for_the_error_of_a_step, for_the_error_of_a_nested_step, swallowed_by_gather),
        for_the_unhandled_error_of_a_nested_step,
    ],
)
def test_an_order_is_neither_refunded_nor_unlocked_before_it_is_shipped(ship):
    async def order(task):
        await step("charge")
        try:
            await ship()
        except Exception:
            await step("refund")
            raise
        finally:
            await step("unlock")

    attempts = Attempts(order)
    first = attempts.one()
    assert (type(first), first.delay_s, first.charge, first.hold_s) == (Postponed, 7, False, 7)
    assert attempts.one() == Succeeded()
    assert effects == ["charge", "ship", "ship", "unlock"]


def test_a_refused_refund_continues_the_compensation():
    def order(task):
        try:
            task.step("ship", fail_once, "ship", OSError())
        except OSError:
            step("release")
            task.step("refund", fail_once, "refund")

    attempts = Attempts(order)
    assert [attempts.one(), attempts.one()] == [HELD, Succeeded()]
    assert effects == ["ship", "release", "refund", "refund"]


def test_the_function_of_a_step_can_catch_it():
    def try_to_ship():
        try:
            fail_once("ship")
        except RateLimited:
            return False

    def order(task):
        if not task.step("ship", try_to_ship):
            step("fallback")

    assert (Attempts(order).one(), effects) == (Succeeded(), ["ship", "fallback"])


def test_a_handler_can_give_up_and_clean_up():
    def order(task):
        try:
            fail_once("ship")
        except RateLimited:
            raise SkipRetry("too late") from None
        finally:
            step("unlock")

    assert (Attempts(order).one(), effects) == (Rejected("too late"), ["ship", "unlock"])


def test_it_does_not_revive_a_task_whose_last_attempt_has_timed_out():
    def order(task):
        attempts.stopped_by = "timeout"
        task.step("refund", fail_once, "refund")

    attempts = Attempts(order)
    with pytest.raises(RateLimited):
        order(attempts._next_task())


@pytest.mark.usefixtures("own_application")
@pytest.mark.parametrize(
    ("is_cancelled", "expected"), [(False, ["ship", "ship", "unlock"]), (True, ["ship", "unlock"])]
)
def test_an_inline_task_continues_without_a_retry_or_cleans_up(is_cancelled, expected):
    @handler("order", max_retry=0, retention="1h")
    def order():
        try:
            current_task().step("ship", fail_once, "ship")
        finally:
            step("unlock")

    with RecordingClient(inline=True, raise_errors=True) as client, connect(client), Clock(client) as clock:
        task = order.enqueue()
        assert (task.status().state, task.status().error, effects) == (State.RETRY, "rate limited", ["ship"])
        if is_cancelled:
            client.cancel(task)
        clock.advance(7)
        assert (task.status().done, effects) == (True, expected)


def test_the_running_steps_of_other_branches_finish_and_are_not_repeated():
    async def send_slowly():
        effects.append("other")
        await asyncio.sleep(0.05)

    async def order(task):
        await asyncio.gather(task.step("other", send_slowly), in_a_step())

    attempts = Attempts(order)
    assert attempts.one().hold_s == 7
    assert (attempts.one(), effects) == (Succeeded(), ["other", "ship", "ship"])
