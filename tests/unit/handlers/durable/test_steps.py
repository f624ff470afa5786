"""What a handler may store, and what it gets back. Without a worker: steps are kept in memory."""

import asyncio
import contextlib
from collections.abc import Awaitable
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from functools import partial
from typing import Any, assert_type

import pytest

from chronosd import InvalidTask, PayloadTooLarge, SkipRetry, Task
from chronosd.errors import Sleep
from chronosd.handlers.durable.ledger import MAX_NAMES, MAX_RESULTS
from chronosd.handlers.durable.steps import Steps
from chronosd.handlers.outcome import Rejected, Sleeping, from_exception
from chronosd.testing import run
from chronosd.values.payload import MAX_RESULT_BYTES


@dataclass
class Charge:
    id: str
    at: datetime


NOON = datetime(2026, 1, 1, 12)


def charge(id: str) -> Charge:
    return Charge(id, NOON)


async def charge_async(id: str) -> Charge:
    return Charge(id, NOON)


def eventually(id: str) -> Awaitable[Charge]:
    return charge_async(id)


def untyped(value: Any):  # type: ignore[no-untyped-def]
    return value


def task_with(**steps: bytes) -> Task[None]:
    return Task("id", "kind", "q", None, stored=Steps({f"step:{name}": raw for name, raw in steps.items()}))


def test_a_result_has_the_functions_type_also_when_it_was_stored_before() -> None:
    """Type checkers see it too."""
    first = task_with()
    made = first.step("charge", charge, "ch_1")
    assert_type(made, Charge)
    assert made == Charge("ch_1", NOON)
    assert first.steps == {"charge": {"id": "ch_1", "at": "2026-01-01T12:00:00"}}
    again = task_with(charge=b'{"id":"ch_0","at":"2026-01-01T12:00:00"}')
    assert again.step("charge", charge, "ch_1") == Charge("ch_0", NOON)


def test_an_async_step_is_awaited_and_has_the_type_of_what_is_awaited() -> None:
    async def main() -> None:
        task = task_with()
        made = await task.step("charge", charge_async, "1")
        assert_type(made, Charge)
        in_thread = await task.step("thread", asyncio.to_thread, charge, "2")
        assert_type(in_thread, Charge)
        assert [made, in_thread] == [Charge("1", NOON), Charge("2", NOON)]
        assert await task.step("plain awaitable", eventually, "3") == Charge("3", NOON)

    asyncio.run(main())


def test_the_first_result_is_what_a_later_attempt_gets() -> None:
    """Otherwise a set would turn into a list only after a crash."""
    assert task_with().step("a", untyped, {2, 1}) == [1, 2]
    assert task_with().step("a", lambda: {"at": NOON}) == {"at": NOON}
    assert task_with().step("a", partial(untyped, None)) is None


def test_a_stored_result_of_another_type_archives_the_task_and_says_what_to_do() -> None:
    with pytest.raises(
        SkipRetry, match=r"the result of step 'charge' is not a valid Charge: .*rename the step"
    ):
        task_with(charge=b"7").step("charge", charge, "1")


@pytest.mark.parametrize(
    ("value", "why"),
    [
        pytest.param("x" * MAX_RESULT_BYTES, "raise max_payload", id="large"),
        (float("nan"), "nan cannot be stored as JSON"),
        (object(), "Unable to serialize"),
    ],
)
def test_a_result_that_cannot_be_stored_archives_the_task(value: Any, why: str) -> None:
    """A retry would call the function again, and fail in the same way."""
    with pytest.raises(SkipRetry, match="step 'a' was called, but its result cannot be stored") as caught:
        task_with().step("a", untyped, value)
    assert why in str(caught.value)


def test_the_steps_of_a_task_have_a_limit_together() -> None:
    large = b"1" * MAX_RESULT_BYTES
    task = task_with(**{f"s{i}": large for i in range(MAX_RESULTS // MAX_RESULT_BYTES - 1)})
    task.step("fits", untyped, "x" * (MAX_RESULT_BYTES - 2))
    with pytest.raises(SkipRetry, match="32 MiB in total"):
        task.step("last", untyped, "x" * (MAX_RESULT_BYTES - 2))


def test_the_number_of_steps_is_bounded() -> None:
    task = task_with(**{f"{i:095}": b"1" for i in range(MAX_NAMES // 100)})
    with pytest.raises(SkipRetry, match=r"too many steps; for a long loop, use task\.cursor"):
        task.step("x" * 100, untyped, 1)


def test_a_type_that_cannot_be_read_is_refused_before_the_function_is_called() -> None:
    calls = []

    def connect() -> Task[None]:
        calls.append(1)
        return task_with()

    with pytest.raises(SkipRetry, match=r"step 'a' was not called: pydantic cannot validate .*Task"):
        task_with().step("a", connect)
    assert calls == []


def test_each_name_is_used_once_in_an_attempt() -> None:
    task = task_with()
    task.step("a", untyped, 1)
    with pytest.raises(
        InvalidTask,
        match="step 'a': duplicate step name in this attempt; in a loop, include an id in the name",
    ):
        task.step("a", untyped, 1)
    for name in ("", "x" * 201, "a\nb", 7):
        with pytest.raises(InvalidTask, match="the name must be a string of 1 to 200 printable characters"):
            task.step(name, untyped, 1)  # type: ignore[arg-type]


def test_a_handler_may_try_a_step_again_that_raised() -> None:
    answers = iter([OSError("busy"), OSError("busy"), "done", "done"])

    def ask() -> str:
        answer = next(answers)
        if isinstance(answer, OSError):
            raise answer
        return answer

    async def ask_async() -> str:
        return ask()

    task = task_with()
    with pytest.raises(OSError, match="busy"):
        task.step("a", ask)

    async def main() -> None:
        with pytest.raises(OSError, match="busy"):
            await task.step("a", ask_async)
        assert await task.step("a", ask_async) == "done"

    asyncio.run(main())


def test_an_async_function_in_a_sync_handler_is_refused() -> None:
    with pytest.raises(InvalidTask, match="step 'a': an async function requires an async handler"):
        task_with().step("a", charge_async, "1")


def test_a_sleep_ends_the_attempt_and_is_over_in_the_next() -> None:
    task = task_with()
    with pytest.raises(Sleep) as caught:
        task.sleep("cool off", "1d")
    sleeping = from_exception(caught.value)
    assert sleeping == Sleeping("cool off", 86400.0)
    assert from_exception(BaseExceptionGroup("", [caught.value])) == Sleeping("cool off", 86400.0)
    again = Task("id", "kind", "q", None, stored=Steps(sleeping.fields))
    assert list(again.steps) == ["cool off"]

    async def main() -> None:
        await again.sleep("cool off", "1d")

    asyncio.run(main())
    with pytest.raises(InvalidTask, match="sleep 'long': the delay must be a duration such as"):
        task.sleep("long", "a while")


def test_a_swallowed_sleep_ends_the_attempt_and_no_later_step_runs_early() -> None:
    calls: list[str] = []

    def swallows(task: Task[Any]) -> None:
        with contextlib.suppress(BaseException):
            try:
                task.sleep("trial", 60)
            finally:
                task.step("unlock", calls.append, "unlock")

    async def goes_on(task: Task[Any]) -> None:
        await asyncio.gather(asyncio.to_thread(swallows, task), return_exceptions=True)
        await task.step("bill", asyncio.to_thread, calls.append, "bill")

    assert run(swallows) == run(goes_on) == Sleeping("trial", 60)
    assert calls == []


def test_a_handler_that_trips_over_a_sleep_among_its_results_sleeps() -> None:
    async def adds(task: Task[Any]) -> int:
        async def later() -> int:
            await task.sleep("trial", 60)
            return 1

        return sum(await asyncio.gather(later(), return_exceptions=True))

    assert run(adds) == Sleeping("trial", 60)
    assert run(adds, steps={"trial": 0}).result == b"1"


def test_a_frozen_exception_passes_through_a_step() -> None:
    @dataclass(frozen=True)
    class DeclinedError(Exception):
        code: int

    def decline() -> Any:
        raise DeclinedError(51)

    async def main() -> None:
        with pytest.raises(DeclinedError):
            await task_with().step("a", decline)

    asyncio.run(main())
    with pytest.raises(DeclinedError):
        task_with().step("a", decline)


def test_a_task_cannot_sleep_for_ever_in_a_loop() -> None:
    """Each sleep is stored, and every attempt reads them all."""
    task = task_with(**{f"nap {n}": b"1797513213.007" for n in range(80_000)})
    with pytest.raises(SkipRetry, match="to wait in a loop, raise RetryIn"):
        task.sleep("nap 80000", "1m")


def test_a_progress_may_be_of_any_numbers() -> None:
    """Sums of a database are decimals: they failed the task."""
    task = task_with()
    task.progress(Decimal(3), Decimal(4))  # type: ignore[arg-type]
    assert task.stored._fields["progress"].startswith(b"[3.0,4.0,")  # type: ignore[union-attr]


def test_a_cursor_is_what_was_set_last() -> None:
    task = task_with()
    assert task.cursor is None
    task.cursor = {"row": 1}
    assert task.cursor == {"row": 1}
    with pytest.raises(InvalidTask, match="cursor: inf cannot be stored as JSON"):
        task.cursor = float("inf")
    with pytest.raises(PayloadTooLarge, match="the cursor is 70002 bytes long"):
        task.cursor = "x" * 70_000
    assert isinstance(from_exception(SkipRetry("x")), Rejected)


def test_a_class_as_the_function_of_a_step_gives_an_instance() -> None:
    assert task_with().step("charge", Charge, "ch_1", NOON) == Charge("ch_1", NOON)
    again = task_with(charge=b'{"id":"ch_0","at":"2026-01-01T12:00:00"}')
    assert again.step("charge", Charge, "ch_1", NOON) == Charge("ch_0", NOON)
