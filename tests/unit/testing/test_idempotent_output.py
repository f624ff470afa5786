"""`assert_idempotent` compares the output of interrupted runs."""

import asyncio
from itertools import count

import pytest

from chronosd.testing import assert_idempotent


def test_values_that_a_step_passes_to_plain_code_are_missed():
    def answer(task):
        texts = []
        task.step("model", texts.extend, ["a", "b"])
        yield from texts

    with pytest.raises(
        AssertionError, match=r"after step 'model'(?s:.*)lacks the piece \"a\"(?s:.*)0 pieces"
    ):
        assert_idempotent(answer)


def test_as_many_pieces_with_another_content_are_a_difference():
    def answer(task):
        texts = []
        task.step("model", texts.extend, ["a", "b"])
        yield "".join(texts)

    with pytest.raises(AssertionError, match='lacks the piece "ab"'):
        assert_idempotent(answer)


def test_pieces_that_vary_are_still_counted():
    clock = count()

    def answer(task):
        texts = []
        task.step("model", texts.extend, ["a", "b"])
        yield from ([next(clock), text] for text in texts)

    with pytest.raises(AssertionError, match="has 0 pieces instead of 2"):
        assert_idempotent(answer)


@pytest.mark.parametrize("reads_per_tick", range(1, 8))
def test_a_timestamp_is_no_difference_whenever_its_clock_ticks(reads_per_tick):
    clock = count()

    def answer(task):
        task.step("model", task.emit, "a")
        yield next(clock) // reads_per_tick

    assert_idempotent(answer)


def test_the_order_of_concurrent_branches_is_no_difference():
    async def after_turns(turns, text):
        for _ in range(turns):
            await asyncio.sleep(0)
        return text

    async def answer(task):
        async def after_a_step():
            task.emit(await task.step("slow", after_turns, 20, "a"))

        async def plain():
            task.emit(await after_turns(10, "b"))

        await asyncio.gather(after_a_step(), plain())

    assert_idempotent(answer)


@pytest.mark.parametrize("period", [2, 3, 4])
@pytest.mark.parametrize("rare", [["0.03 s"], []], ids=["content", "number"])
def test_pieces_that_vary_now_and_then_are_no_difference(period, rare):
    calls = count(1)

    def answer(task):
        task.step("model", lambda: [*map(task.emit, ["0.02 s"] if next(calls) % period else rare)])

    assert_idempotent(answer)
