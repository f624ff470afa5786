"""Tests of handlers with steps."""

import asyncio
from contextlib import suppress
from typing import Any
from uuid import uuid4

import pytest

import chronosd
from chronosd import Progress, RetryIn, SkipRetry, State, Task, current_task
from chronosd.testing import (
    AsyncRecordingClient,
    RecordingClient,
    Rejected,
    Sleeping,
    Succeeded,
    assert_idempotent,
    make_task,
    run,
)
from tests.support.apps.application import forget_declarations as forget_declarations


def charge(order: str) -> str:
    return f"charge of {order}"


async def charge_async(order: str) -> str:
    return charge(order)


def ship(task: Task[Any]) -> str:
    return task.step("charge", charge, "o1")


async def ship_async(task: Task[Any]) -> str:
    return await task.step("charge", charge_async, "o1")


def test_a_test_gives_the_results_of_earlier_attempts() -> None:
    for handler in (ship, ship_async):
        assert run(handler) == Succeeded(b'"charge of o1"')
        assert run(handler, steps={"charge": "ch_0"}) == Succeeded(b'"ch_0"')
    assert run(lambda task: task.cursor, cursor=[7]) == Succeeded(b"[7]")


def test_a_test_sees_what_a_handler_stores() -> None:
    task = make_task(None)
    ship(task)
    assert task.steps == {"charge": "charge of o1"}
    task = make_task(None)
    asyncio.run(ship_async(task))
    assert task.steps == {"charge": "charge of o1"}


def test_a_sync_handler_runs_in_a_test_with_an_event_loop() -> None:
    async def main() -> None:
        assert run(ship) == run(ship_async) == Succeeded(b'"charge of o1"')

    asyncio.run(main())


def test_a_handler_that_sleeps_goes_on_with_its_steps() -> None:
    def handler(task: Task[Any]) -> str:
        task.sleep("cool off", "1d")
        return "done"

    assert run(handler) == Sleeping("cool off", 86400.0)
    assert run(handler, steps={"cool off": 0}) == Succeeded(b'"done"')


def test_a_handler_that_does_everything_in_steps_is_idempotent() -> None:
    async def handler(task: Task[str]) -> str:
        key = await task.step("key", lambda: str(uuid4()))  # type: ignore[misc] # a plain function, awaited
        first, second = await asyncio.gather(
            task.step("a", charge_async, f"{task.id} {task.args}"), task.step("b", charge_async, task.args)
        )
        await task.sleep("a while", "1h")
        await task.step("enqueue", task.client.enqueue, "mail", {"of": first}, task_id="m1")
        return first + second + key[:0]

    assert_idempotent(handler, "o1")
    assert_idempotent(ship)


def test_what_is_repeated_or_differs_after_an_interruption_is_named() -> None:
    def enqueues(task: Task[Any]) -> None:
        task.client.enqueue("mail", {"n": 1})
        task.step("charge", charge, "o1")

    with pytest.raises(AssertionError) as caught:
        assert_idempotent(enqueues)
    assert str(caught.value) == (
        "the handler behaves differently if it is interrupted after step 'charge' and run again:"
        '\n  it enqueues mail {"n":1} 2 times instead of 1'
    )

    with pytest.raises(AssertionError, match="interrupted before its success is stored") as caught:
        assert_idempotent(lambda task: task.client.enqueue("mail", {"n": 1}).kind)
    assert 'it enqueues mail {"n":1} 2 times instead of 1' in str(caught.value)

    numbers = iter(range(100))

    def draws(task: Task[Any]) -> str:
        key = str(next(numbers))
        task.step("charge", charge, key)
        return task.step("ship", charge, order=key)

    with pytest.raises(
        AssertionError, match=r"""step 'ship' is called with \(order="2"\) instead of \(order="0"\)"""
    ):
        assert_idempotent(draws)


def test_code_that_watches_a_task_runs_with_a_recording_client() -> None:
    client = RecordingClient(inline=True, handlers={"ship": ship})
    kept, gone = client.enqueue("ship", retention="1h"), client.enqueue("ship")
    assert list(client.watch(kept)) == [(State.COMPLETED, Progress())]
    assert list(client.watch(gone.id)) == [(None, Progress())]
    assert client.progress(kept) == Progress()

    async def main() -> None:
        client = AsyncRecordingClient()
        info = await client.enqueue("ship")
        assert [seen async for seen in client.watch(info)] == [(State.PENDING, await client.progress(info))]

    asyncio.run(main())


def test_a_step_without_await_fails_the_task() -> None:
    """It was never called, and the task succeeded."""

    async def handler(task: Task[None]) -> None:
        task.step("charge", charge, "o1")  # type: ignore[unused-coroutine]

    error = "step 'charge' was never awaited, so it did not run; add `await`"
    assert run(handler) == Rejected(error)
    assert run(handler, steps={"charge": "ch_0"}) == Rejected(error)


def test_a_step_may_be_cancelled_before_it_begins() -> None:
    """The task was archived although its handler had succeeded."""

    async def handler(task: Task[None]) -> str:
        step = asyncio.create_task(task.step("charge", charge_async, "o1"))
        step.cancel()
        await asyncio.wait([step])
        return "without it"

    assert run(handler) == Succeeded(b'"without it"')


def test_a_handler_that_names_the_cancellation_is_interrupted_only_after_its_steps() -> None:
    def enqueues(task: Task[Any]) -> None:
        with suppress(asyncio.CancelledError):
            task.client.enqueue("mail", {"n": 1})
            task.step("charge", charge, "o1")

    with pytest.raises(AssertionError, match="interrupted after step 'charge'"):
        assert_idempotent(enqueues)


def _ship(order_id: int, rejects: str = "") -> None:
    if rejects == "later":
        raise RetryIn("1m")
    if rejects == "after a step":
        current_task().step("check", int)
    if rejects:
        raise SkipRetry(rejects)


@pytest.mark.parametrize(
    "args",
    [
        {"oder_id": 7},
        {"order_id": "x"},
        {"order_id": 7, "rejects": "at once"},
        {"order_id": 7, "rejects": "later"},
    ],
)
def test_assert_idempotent_fails_for_a_handler_that_does_not_finish(args):
    with pytest.raises(AssertionError, match="does not finish even without an interruption"):
        assert_idempotent(chronosd.handler("ship")(_ship), args)


def test_assert_idempotent_says_what_to_do_about_a_postponement():
    def poll():
        raise chronosd.RetryIn("1m", charge=False)

    with pytest.raises(AssertionError, match="It has postponed itself"):
        assert_idempotent(chronosd.handler("poll")(poll).bind())


def test_assert_idempotent_accepts_a_rejection_after_a_step():
    assert_idempotent(chronosd.handler("ship")(_ship).bind(7, "after a step"))
