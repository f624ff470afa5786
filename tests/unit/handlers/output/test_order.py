"""After errors of steps, the pieces of a replay stand in the order of an uninterrupted run."""

import asyncio
from contextlib import suppress

import pytest

from chronosd import RetryIn, SubtaskFailed
from chronosd.broker.tasks.steps import Wait
from tests.unit.handlers.output.test_attempt import Followed, emits


def asks_twice(task, *, failures):
    for number in range(2):
        with suppress(OSError):
            task.step("ask", emits, task, "answer", fails=number < failures)
            break
        task.emit(f"failure {number} in attempt {task.attempt}")


def test_a_step_that_has_succeeded_in_a_loop_is_replayed_without_a_restart():
    def handler(task):
        asks_twice(task, failures=1)
        task.sleep("pause", 1)

    followed = Followed(handler)
    followed.one()
    restarts = followed.restarts
    assert followed.to_the_end() == (["failure 0 in attempt 1", "answer"], restarts)


@pytest.mark.parametrize("is_header", [True, False])
def test_the_pieces_of_a_step_that_has_always_failed_stay_at_its_last_call(is_header):
    def handler(task):
        added = ["new"] * 3 * (task.attempt > 1)
        emits(task, *added * is_header)
        asks_twice(task, failures=2)
        emits(task, *added * (not is_header))
        task.sleep("pause", 1)

    pieces = [piece for piece in Followed(handler).to_the_end()[0] if piece != "new"]
    assert pieces == ["failure 0 in attempt 2", "answer", "failure 1 in attempt 2"]


def test_a_failed_step_that_is_called_again_emits_before_the_rest_of_its_branch():
    async def handler(task):
        def ask():
            emits(task, fails=task.attempt == 1)
            task.emit("answer")

        async def branch():
            with suppress(OSError):
                await task.step("ask", ask)
            task.emit("footer")

        await asyncio.gather(branch())
        await task.step("checkpoint", int)
        if task.attempt == 1:
            raise RetryIn(0)

    task = Followed(handler)
    task.one()
    assert task.to_the_end()[0] == ["answer", "footer"]


def test_a_step_whose_child_has_failed_emits_before_the_rest_of_its_branch():
    async def handler(task):
        def delegate():
            task.emit("delegating")
            raise SubtaskFailed("the child has failed")

        async def branch():
            with suppress(SubtaskFailed):
                await task.step("delegate", delegate)
            await task.step("report", emits, task, "report")

        await asyncio.gather(branch())
        await task.sleep("pause", 1)

    task = Followed(handler)
    task.fields["step:child"] = Wait(child="id", failed_id="id", error="no").encode()
    assert task.to_the_end()[0] == ["delegating", "report"]
