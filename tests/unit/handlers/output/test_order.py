"""After errors of steps, the pieces of a replay stand in the order of an uninterrupted run."""

import asyncio
from contextlib import suppress

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from chronosd import RetryIn, SubtaskFailed
from chronosd.broker.tasks.steps import Wait
from tests.unit.handlers.output.test_attempt import KILLS, Followed, emits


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


# -- outer steps that a loop tries again -------------------------------------------------------------

TRIES = 3
PARTS = st.recursive(
    st.sampled_from([("emit",), ("doomed",), ("fail", 1), ("fail", 2), ("fail", TRIES)]),
    lambda inner: st.tuples(st.sampled_from(["step", "retry"]), st.lists(inner, max_size=4)),
    max_leaves=10,
)


def perform(task, parts, path="", tried=0):
    """Runs parts. ``("fail", n)`` raises in the first ``n`` tries of the innermost loop."""
    for n, (what, *inner) in enumerate(parts):
        name = f"{path}/{n}@{tried}"
        if what == "emit":
            task.emit(name)
        elif what == "doomed":  # only a step that has failed may have the same name in the next try
            with suppress(OSError):
                task.step(f"{path}/{n}", emits, task, name, fails=True)
        elif what == "fail" and tried < inner[0]:
            raise OSError(name)
        elif what == "step":
            task.step(name, perform, task, *inner, name, tried)
        elif what == "retry":
            for number in range(TRIES):
                with suppress(OSError):
                    task.step(name, perform, task, *inner, name, number)
                    break
                task.emit(f"{name} has failed {number}")


class Uninterrupted:
    """A task without replays. As the manual says, a step's new call withdraws the step's own pieces."""

    def __init__(self):
        self.pieces, self._running = [], [""]

    def emit(self, piece):
        self.pieces.append((self._running[-1], piece))

    def step(self, name, function, *args, **options):
        self.pieces = [(step, piece) for step, piece in self.pieces if step != name]
        self._running.append(name)
        try:
            function(*args, **options)
        finally:
            self._running.pop()


ASKS = ("step", [("emit",)])


@settings(deadline=None)
@example([("emit",), ASKS, ("fail", 1), ASKS], [], True)
@example([ASKS, ("fail", 1), ASKS, ("fail", 2), ASKS, ("fail", TRIES)], [], True)
@example([ASKS, ("fail", 1), ASKS, ("fail", 2), ASKS], [9], False)
@given(st.lists(PARTS, max_size=5), KILLS, st.booleans())
def test_inner_steps_keep_their_places_among_the_tries_of_an_outer_step(inner, kills, restarts):
    def handler(task):
        emits(task, *["new"] * (task.attempt - 1) * restarts)
        perform(task, [("retry", inner)])
        task.sleep("pause", 1)
        task.sleep("another pause", 1)

    perform(expected := Uninterrupted(), [("retry", inner)])
    followed = Followed(handler)
    for writes in kills:
        followed.killed_after(writes)
    pieces = [piece for piece in followed.to_the_end()[0] if piece != "new"]
    assert pieces == [piece for _, piece in expected.pieces]


def test_a_retry_drops_the_pieces_of_a_try_that_it_no_longer_needs():
    def handler(task):
        def turn(number):
            task.step(f"ask {number}", emits, task, f"answer {number}")
            emits(task, fails=task.attempt == 1)

        emits(task, *["new"] * (task.attempt == 3))
        errors = []
        for number in range(2):
            try:
                task.step("turn", turn, number)
                break
            except OSError as error:
                errors.append(error)
        else:
            raise RetryIn(0) from ExceptionGroup("both", errors)
        task.sleep("pause", 1)

    followed = Followed(handler)
    followed.one()
    assert followed.seen == ["answer 0", "answer 1"]
    assert followed.to_the_end()[0] == ["new", "answer 0"]
