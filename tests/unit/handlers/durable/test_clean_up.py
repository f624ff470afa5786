"""The notes of a handler that names the cancellation, and what a cancelled task does with them."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from contextvars import copy_context

import httpx
import pytest

from chronosd import BrokerUnavailable, Interrupted, RetryIn, current_task
from chronosd.broker.keys import Field
from chronosd.broker.tasks.steps import ASLEEP_NOTE, CANCELLED_NOTE, COMPENSATED_NOTE, FORGOTTEN, Wait
from chronosd.handlers.durable.clean_up import CleanUp, has_clean_up
from chronosd.handlers.durable.waits import Waiting
from chronosd.handlers.outcome import CANCELLED, Postponed, Rejected, Succeeded
from tests.support.rigs.attempts import Attempts

effects: list[str] = []
kills: dict[str, dict[str, bytes]] = {}
"""By effect, the fields that a kill right after it would leave."""


@pytest.fixture(autouse=True)
def _forget():
    effects.clear()
    kills.clear()


def store():
    return current_task().stored.ledger.store


def effect(name):
    effects.append(name)
    kills[name] = dict(store().fields)


def step(name):
    return current_task().step(name, effect, name)


def fail(name):
    effect(name)
    raise ConnectionError(name)


def cancelled(handler, fields):
    """The outcome and the effects of the attempt that a cancellation starts for a task with these fields."""
    assert has_clean_up(fields)
    effects.clear()
    attempts = Attempts(handler)
    attempts.fields = fields | {CANCELLED_NOTE: FORGOTTEN}
    return attempts.one(), effects


def sync_order(task):
    try:
        step("charge")
        effect("after a result")
        with suppress(ConnectionError):
            task.step("notify", fail, "notify")
        effect("after an error")
        step("ship")
    except Interrupted:
        step("refund")
        raise


async def async_order(task):
    try:
        await step("charge")
        effect("after a result")
        with suppress(ConnectionError):
            await task.step("notify", fail, "notify")
        effect("after an error")
        await step("ship")
    except asyncio.CancelledError:
        await step("refund")
        raise


@pytest.mark.parametrize("handler", [sync_order, async_order])
def test_a_kill_leaves_a_note_only_in_a_step_so_no_replay_runs_new_plain_code(handler):
    assert Attempts(handler).one() == Succeeded()
    left = dict(kills)
    assert [name for name, fields in left.items() if has_clean_up(fields)] == ["charge", "notify", "ship"]
    assert cancelled(handler, left["charge"]) == (CANCELLED, ["refund"])
    assert cancelled(handler, left["notify"]) == (CANCELLED, ["after a result", "refund"])


@pytest.mark.parametrize("handler", [sync_order, async_order])
def test_the_attempt_after_a_kill_keeps_the_note_for_its_step_and_then_empties_it(handler):
    Attempts(handler).one()
    attempts = Attempts(handler)
    attempts.fields = kills["charge"]
    assert attempts.one() == Succeeded()
    assert (has_clean_up(kills["charge"]), has_clean_up(kills["after a result"])) == (True, False)


def test_the_note_stays_until_the_last_of_concurrent_steps_has_ended():
    async def handler(task):
        ended = asyncio.Event()

        async def quick():
            await step("quick")
            ended.set()

        async def slow():
            await ended.wait()
            effect("slow")

        with suppress(asyncio.CancelledError):
            await asyncio.gather(task.step("slow", slow), quick())
        effect("plain")

    assert Attempts(handler).one() == Succeeded()
    assert (has_clean_up(kills["slow"]), has_clean_up(kills["plain"])) == (True, False)


def test_a_wait_that_ends_the_replay_keeps_the_note_of_a_step_that_is_beginning():
    class SlowToStoreNotes(Attempts):
        async def store(self, field, value):
            self.fields[field] = value
            if field == Field.STEPS:
                await has_waited.wait()

    def look(_):
        yield from ()
        return b"null"

    async def wait(task):
        await task.stored.waits.wait("approval", "run", Waiting(look, bytes))
        has_waited.set()

    async def handler(task):
        with suppress(asyncio.CancelledError):
            await asyncio.gather(step("charge"), wait(task))

    Attempts(async_order).one()
    attempts, has_waited = SlowToStoreNotes(handler), asyncio.Event()
    attempts.fields = kills.pop("charge")
    assert attempts.one() == Succeeded()
    assert has_clean_up(kills["charge"])


def test_a_step_in_a_branch_is_noted_if_only_the_handler_names_the_cancellation():
    async def branch():
        await step("charge")

    async def handler(task):
        try:
            await asyncio.gather(branch())
        except asyncio.CancelledError:
            await step("refund")
            raise

    assert Attempts(handler).one() == Succeeded()
    assert cancelled(handler, kills["charge"]) == (CANCELLED, ["refund"])


def test_a_handler_that_does_not_name_the_cancellation_stores_only_its_results():
    def handler(task):
        try:
            step("charge")
        finally:
            step("release")

    attempts = Attempts(handler)
    assert attempts.one() == Succeeded()
    assert attempts.fields.keys() == {"step:charge", "step:release"}


class CancelledInReply(Attempts):
    """Learns of the cancellation from the reply to the first write whose field ends with ``ending``."""

    ending = ""

    def store_from_thread(self, field, value):
        super().store_from_thread(field, value)
        if field.endswith(self.ending):
            self.stopped_by, self.ending = "request", "\n"


def test_a_step_is_not_called_if_the_reply_to_its_note_brings_the_cancellation():
    attempts = CancelledInReply(sync_order)
    attempts.ending = "steps"
    assert (attempts.one(), effects) == (CANCELLED, ["refund"])


def test_a_step_whose_stored_error_has_met_the_cancellation_gets_that_in_the_replay():
    def handler(task):
        try:
            task.step("charge", fail, "charge")
        except Interrupted:
            step("refund")
            raise

    attempts = CancelledInReply(handler)
    attempts.ending = " charge"
    attempts.one()
    assert cancelled(handler, attempts.fields) == (CANCELLED, ["refund"])


def test_a_cancelled_step_that_polls_keeps_the_errors_that_lead_to_the_clean_up():
    def poll():
        store().stopped_by = "request"
        raise RetryIn("1m", charge=False)

    def handler(task):
        with suppress(ConnectionError):
            task.step("notify", fail, "notify")
        try:
            step("charge")
            task.step("poll", poll)
        except Interrupted:
            step("refund")
            raise

    attempts = Attempts(handler)
    attempts.one()
    assert cancelled(handler, attempts.fields) == (CANCELLED, ["refund"])


def poll_in_plain_code(task):
    try:
        raise RetryIn("1m", charge=False)
    finally:
        step("unlock")
        step("notify")


async def poll_in_async_code(task):
    try:
        raise RetryIn("1m", charge=False)
    finally:
        await step("unlock")
        await step("notify")


@pytest.mark.parametrize("handler", [poll_in_plain_code, poll_in_async_code])
def test_a_cancelled_task_whose_plain_code_polls_cleans_up_and_ends(handler, caplog):
    attempts = Attempts(handler)
    assert (type(attempts.one()), effects) == (Postponed, [])
    assert (cancelled(handler, attempts.fields), caplog.text) == ((CANCELLED, ["unlock", "notify"]), "")


def time_out():
    store().stopped_by = "timeout"
    raise Interrupted("timeout")


def refunding(task):
    try:
        task.step("ship", time_out)
    except Interrupted:
        step("refund")
        raise


def only_logging(task):
    with suppress(Interrupted):
        task.step("ship", time_out)
    effect("refund")


def releasing(task):
    try:
        task.step("ship", time_out)
    finally:
        step("refund")


@pytest.mark.parametrize("handler", [refunding, only_logging, releasing])
def test_the_last_timeout_is_noted_before_the_clean_up_of_a_handler_that_names_it(handler):
    Attempts(handler).one()
    assert (COMPENSATED_NOTE in kills["refund"]) is (handler is refunding)


def hold(task):
    try:
        step("charge")
        if "inside" in new_steps:
            step("screen")
        task.sleep("nap", "1h")
    except Interrupted:
        step("refund")
        raise


def hold_in_finally(task):
    try:
        task.sleep("nap", "1h")
    finally:
        step("refund")


new_steps: set[str] = set()


@pytest.mark.parametrize(
    ("body", "place", "has_failed", "done"),
    [(hold, "before", True, []), (hold, "inside", False, ["refund"]), (hold_in_finally, "before", False, [])],
)
def test_a_new_step_fails_a_named_clean_up_that_it_hides(body, place, has_failed, done):
    def handler(task):
        if "before" in new_steps:
            step("screen")
        body(task)

    new_steps.clear()
    attempts = Attempts(handler)
    attempts.one()
    assert ASLEEP_NOTE in attempts.fields
    new_steps.add(place)
    outcome, made = cancelled(handler, attempts.fields)
    assert isinstance(outcome, Rejected)
    assert ("step 'screen' has no result" in outcome.error, made) == (has_failed, done)


def cancelled_after_a_new_step(body):
    """`cancelled` for an async handler that has made one attempt, and then gets a new first step."""

    async def handler(task):
        if new_steps:
            await step("screen")
        await body(task)

    new_steps.clear()
    attempts = Attempts(handler)
    attempts.one()
    new_steps.add("before")
    return cancelled(handler, attempts.fields)


def test_a_new_step_does_not_fail_a_task_that_is_only_woken_as_a_precaution():
    async def body(task):
        await asyncio.gather(task.sleep("nap", "1h"), asyncio.to_thread(task.sleep, "rest", "1h"))

    assert cancelled_after_a_new_step(body) == (CANCELLED, [])


@asynccontextmanager
async def refunded_by_generator():
    try:
        yield
    except asyncio.CancelledError:
        await step("refund")
        raise


class RefundedByExit:
    async def __aenter__(self):
        pass

    async def __aexit__(self, kind, *_):
        if kind is asyncio.CancelledError:
            await step("refund")


@pytest.mark.parametrize("manager", [refunded_by_generator, RefundedByExit])
def test_a_new_step_fails_the_clean_up_of_a_context_manager(manager):
    async def body(task):
        async with manager():
            await task.sleep("nap", "1h")

    outcome, _ = cancelled_after_a_new_step(body)
    assert "step 'screen' has no result" in outcome.error


def test_a_new_step_that_hides_the_clean_up_of_a_retry_is_logged(caplog):
    async def body(task):
        try:
            await task.step("charge", fail, "charge")
        except asyncio.CancelledError:
            effect("noticed")
            raise

    attempts = Attempts(body)
    attempts.one()
    assert (cancelled(body, attempts.fields), caplog.text) == ((CANCELLED, ["noticed"]), "")
    assert cancelled_after_a_new_step(body) == (CANCELLED, [])
    assert "step 'screen' has no result" in caplog.text


def test_a_cancellation_in_the_replay_keeps_the_note_that_the_handler_names_it():
    def handler(task):
        if new_steps:
            step("screen")
        hold(task)

    new_steps.clear()
    attempts = Attempts(handler)
    attempts.one()
    new_steps.add("before")
    attempts.stopped_by = "request"
    attempts.one()
    outcome, _ = cancelled(handler, attempts.fields)
    assert "step 'screen' has no result" in outcome.error


def test_the_steps_of_a_clean_up_leave_the_note_of_the_sleep_as_it_is():
    attempts = Attempts(hold)
    attempts.one()
    cancelled(hold, attempts.fields)
    assert kills["refund"][ASLEEP_NOTE] == attempts.fields[ASLEEP_NOTE]


def test_the_attempt_after_a_kill_cleans_up_in_place_once_it_has_begun_a_step():
    def charge():
        effect("charge")
        if current_task().attempt == 2:
            store().stopped_by = "request"
            raise Interrupted("request")

    def handler(task):
        try:
            task.step("charge", charge)
        except Interrupted:
            step("refund")
            raise

    attempts = Attempts(handler)
    attempts.one()
    attempts.fields = kills["charge"]
    attempts.one()
    assert effects == ["charge", "charge", "refund"]


def test_a_failure_in_plain_code_empties_the_note_of_a_step_that_is_still_running():
    async def handler(task):
        began = asyncio.Event()

        async def hang():
            began.set()
            await asyncio.Event().wait()

        async def plain():
            await began.wait()
            raise ConnectionError

        with suppress(asyncio.CancelledError):
            await asyncio.gather(task.step("hang", hang), plain())

    attempts = Attempts(handler)
    attempts.one()
    assert attempts.fields[ASLEEP_NOTE] == FORGOTTEN


def test_a_kill_in_the_clean_up_after_the_last_timeout_asks_for_no_second_clean_up():
    Attempts(refunding).one()
    assert not has_clean_up(kills["refund"])


def test_a_timeout_that_is_retried_does_not_mark_a_step_that_was_about_to_begin():
    class TimedOutWhileVerifying(Attempts):
        is_verified = False

        async def store(self, field, value):
            self.stopped_by = "timeout"

    async def handler(task):
        task.stored.ledger.suspension.retries_timeout = True
        with suppress(asyncio.CancelledError):
            await step("ship")

    attempts = TimedOutWhileVerifying(handler)
    attempts.one()
    assert (effects, COMPENSATED_NOTE in attempts.fields) == ([], False)


def test_a_step_that_ends_during_the_clean_up_does_not_empty_the_note():
    clean_up = CleanUp({}, {})
    assert clean_up.note_running("ship")
    clean_up.is_cancelled = True
    assert not clean_up.end_running("ship")


@pytest.mark.parametrize("is_in_place", [False, True])
def test_a_step_that_fails_after_the_cancellation_asks_for_a_clean_up_unless_one_has_begun(is_in_place):
    clean_up = CleanUp({}, {})
    clean_up.is_in_place = is_in_place
    clean_up.note_failure_after_stop()
    assert has_clean_up(clean_up.end()) is not is_in_place


def test_a_child_whose_failure_was_caught_is_not_the_wait_that_the_replay_must_reach():
    clean_up = CleanUp({CANCELLED_NOTE: FORGOTTEN}, {})
    clean_up.is_named = True
    clean_up.note_call("quote", is_frozen=False)
    clean_up.note_call("screen", is_frozen=False)
    assert clean_up.stops("screen", None)
    waits = {"step:quote": Wait("child", failed_id="child:0"), "step:approval": Wait()}
    assert clean_up.call_cancelled_early(waits) == "screen"


def unreachable_child(stopped_by=""):
    def look(_):
        store().stopped_by = stopped_by
        raise BrokerUnavailable("the child's node is down")
        yield

    return current_task().stored.waits.wait("ship", "run", Waiting(look, bytes))


def postponed_in_except(task):
    try:
        step("charge")
        unreachable_child()
    except Interrupted:
        step("refund")
        raise


async def postponed_in_finally(task):
    try:
        await step("charge")
        await unreachable_child()
    finally:
        await step("refund")


async def postponed_in_a_branch(task):
    await asyncio.gather(postponed_in_finally(task), task.sleep("other", 60))


async def postponed_beside_a_branch(task):
    async def pay():
        try:
            await step("charge")
            await task.sleep("other", 60)
        finally:
            await asyncio.sleep(0.01)  # the attempt has ended by then
            await step("refund")

    async def ship():
        while not task.stored.ledger.has_result("charge"):  # noqa: ASYNC110 - a replay sets no event
            await asyncio.sleep(0)
        await unreachable_child()

    await asyncio.gather(pay(), ship())


class RefundedOnExit:
    async def __aenter__(self):
        await step("charge")

    async def __aexit__(self, kind, *_):
        if kind is asyncio.CancelledError:
            await step("refund")


async def postponed_in_async_with(task):
    async with RefundedOnExit():
        await unreachable_child()


def postponed_in_a_thread(task):
    try:
        step("charge")
        with ThreadPoolExecutor() as pool:
            pool.submit(copy_context().run, unreachable_child).result()
    except Interrupted:
        step("refund")
        raise


async def postponed_within_a_step(task):
    await task.step("order", postponed_in_finally, task)


def postponed_after_a_sleep_without_clean_up(task):
    step("charge")
    task.sleep("cool off", 60)
    try:
        unreachable_child()
    finally:
        step("refund")


@pytest.mark.parametrize("postponements", [1, 2])
@pytest.mark.parametrize(
    "handler",
    [
        postponed_in_except,
        postponed_in_finally,
        postponed_in_a_branch,
        postponed_beside_a_branch,
        postponed_in_async_with,
        postponed_in_a_thread,
        postponed_within_a_step,
        postponed_after_a_sleep_without_clean_up,
    ],
)
def test_a_task_cleans_up_if_it_is_cancelled_after_redis_has_failed_a_wait(handler, postponements):
    attempts = Attempts(handler)
    for _ in range(postponements):
        assert isinstance(attempts.until_awake(), Postponed)
    assert effects == ["charge"]
    assert cancelled(handler, attempts.fields) == (CANCELLED, ["refund"])


@pytest.mark.parametrize("stopped_by", ["request", "drain"])
def test_a_thread_that_is_stopped_while_redis_fails_its_wait_owes_its_clean_up(stopped_by):
    def handler(task):
        try:
            unreachable_child(stopped_by)
        finally:
            step("refund")

    attempts = Attempts(handler)
    attempts.one()
    assert effects == []
    assert cancelled(handler, attempts.fields) == (CANCELLED, ["refund"])


def test_a_postponement_on_the_way_to_the_last_sleep_keeps_the_note_of_that_sleep():
    def handler(task):
        if task.attempt > 1:
            task.stored.ledger.suspension.postpone("replay", RetryIn(0, charge=False))
        task.sleep("cool off", 60)

    attempts = Attempts(handler)
    note = attempts.one().notes[ASLEEP_NOTE]
    assert isinstance(attempts.one(), Postponed)
    assert attempts.fields[ASLEEP_NOTE] == note


def test_a_postponed_task_without_a_clean_up_needs_no_attempt_to_be_cancelled():
    attempts = Attempts(lambda task: (step("charge"), unreachable_child()))
    assert isinstance(attempts.one(), Postponed)
    assert not has_clean_up(attempts.fields)


def test_a_task_cleans_up_if_it_is_cancelled_before_its_replay_is_repeated():
    def notify():
        httpx.Response(503, request=httpx.Request("GET", "http://shop.invalid/")).raise_for_status()

    def handler(task):
        try:
            step("charge")
            try:
                task.step("notify", notify)
            except httpx.HTTPStatusError as error:
                str(error.response.url)  # a replayed error lacks it
            step("ship")
        except Interrupted:
            step("refund")
            raise
        effect("in plain code")

    attempts = Attempts(handler)
    attempts.one()
    attempts.fields = kills["in plain code"]
    assert isinstance(attempts.one(), Postponed)
    assert cancelled(handler, attempts.fields) == (CANCELLED, ["refund"])
