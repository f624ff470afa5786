"""A replay gives concurrent branches their results and errors in the order of the first attempt."""

import asyncio
import contextlib
from contextvars import Context

import pytest
import uvloop

from chronosd import current_task
from chronosd.broker.keys import Field
from chronosd.broker.tasks.steps import ASLEEP_NOTE, FORGOTTEN, Wait, is_note_field
from chronosd.broker.workflows.journal import JOURNAL_NOTE, Journal
from chronosd.handlers.durable import replay_order
from chronosd.handlers.durable.suspension import Suspension
from chronosd.handlers.outcome import Failed, Sleeping, Succeeded
from tests.support.rigs.attempts import Attempts

LATE = "ends in another order"


class Shop:
    """Its steps end in the given order, whichever begins first."""

    def __init__(self, sequence, failing=""):
        self.sequence, self.failing, self.ended = list(sequence), set(failing), []

    async def quote(self, name):
        while not set(self.sequence[: self.sequence.index(name)]) <= set(self.ended):  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        await asyncio.sleep(0.001)
        self.ended.append(name)
        if name in self.failing:
            self.failing.remove(name)
            raise ValueError(name)
        return name

    def step(self, name):
        return current_task().step(name, self.quote, name)

    async def append(self, quotes, name):
        with contextlib.suppress(ValueError):
            await self.step(name)
        quotes.append(name)


async def appended(shop, quotes):
    await asyncio.gather(*(shop.append(quotes, name) for name in "abc"))


async def at_different_depths(shop, quotes):
    async def deep(name):
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.wait_for(shop.step(name), None))
        await asyncio.gather(asyncio.sleep(0))
        quotes.append(name)

    async def nested(name):
        await asyncio.gather(asyncio.gather(shop.step(name)))
        quotes.append(name)

    await asyncio.gather(shop.append(quotes, "a"), nested("b"), deep("c"))


async def beside_the_handler(shop, quotes):
    others = [asyncio.create_task(shop.append(quotes, name)) for name in "bc"]
    await shop.append(quotes, "a")
    await asyncio.wait(others)


async def as_completed(shop, quotes):
    for finished in asyncio.as_completed([*map(shop.step, "abc")]):
        quotes.append(await finished)


async def first_completed(shop, quotes):
    pending = {asyncio.create_task(shop.step(name)) for name in "abc"}
    while pending:
        done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        quotes += sorted(one.result() for one in done)


async def within_steps(shop, quotes):
    async def branch(name):
        async def outer():
            return await shop.step(name)

        quotes.append(await current_task().step(f"outer {name}", outer))

    await asyncio.gather(*map(branch, "abc"))


async def after_slow_io(shop, quotes):
    async def slow():
        await asyncio.sleep(0.02 * (current_task().attempt - 1))
        await shop.append(quotes, "c")

    await asyncio.gather(shop.append(quotes, "a"), shop.append(quotes, "b"), slow())


def collecting(shape, shop, seen):
    async def handler(task):
        quotes = []
        await shape(shop, quotes)
        seen.append("".join(quotes))
        await task.sleep("nap", 60)

    return handler


@pytest.fixture
def patient(monkeypatch):
    """A replay that waits for the grace period runs into the timeout of the test."""
    monkeypatch.setattr(replay_order, "GRACE_S", 3600)
    monkeypatch.setattr(replay_order, "_SHARE_OF_TIMEOUT", 10)


@pytest.mark.parametrize("sequence", ["cba", "bac"])
@pytest.mark.parametrize(
    "shape",
    [appended, at_different_depths, beside_the_handler, as_completed, first_completed, after_slow_io],
)
def test_a_replay_has_the_order_of_the_first_attempt(shape, sequence, patient, caplog):
    seen = []
    assert Attempts(collecting(shape, Shop(sequence), seen)).until_awake() == Succeeded()
    assert (seen, caplog.text) == ([seen[0]] * 2, "")
    assert seen[0] != "abc"


def test_errors_have_their_turns_too():
    seen = []
    assert Attempts(collecting(appended, Shop("cba", failing="ac"), seen)).until_awake() == Succeeded()
    assert seen == ["cba", "cba"]


def test_the_steps_within_a_finished_step_are_not_waited_for(patient):
    seen = []

    async def with_heartbeat(shop, quotes):
        beat = asyncio.create_task(asyncio.sleep(3600))
        await within_steps(shop, quotes)
        beat.cancel()

    assert Attempts(collecting(with_heartbeat, Shop("cba"), seen)).until_awake() == Succeeded()
    assert seen == ["cba", "cba"]


def test_a_retry_has_that_order_and_gets_the_repeated_step_last(patient, caplog):
    shop, seen = Shop("cdba", failing="d"), []

    async def handler(task):
        quotes, limit = [], asyncio.Semaphore(4)

        async def branch(name):
            async with limit:
                quotes.append(await shop.step(name))

        errors = await asyncio.gather(*map(branch, "abcd"), return_exceptions=True)
        seen.append("".join(quotes))
        for error in filter(None, errors):
            raise error

    attempts = Attempts(handler)
    assert isinstance(attempts.one(), Failed)
    assert attempts.one() == Succeeded()
    assert (seen, caplog.text) == (["cba", "cbad"], "")


def test_a_retried_step_that_holds_a_semaphore_goes_ahead_in_every_attempt(patient, caplog):
    shop, seen = Shop("acbd", failing="a"), []

    async def handler(task):
        quotes, limit = [], asyncio.Semaphore(2)

        async def branch(name):
            async with limit:
                quotes.append(await shop.step(name))

        errors = await asyncio.gather(*map(branch, "abcd"), return_exceptions=True)
        seen.append("".join(quotes))
        for error in filter(None, errors):
            raise error
        await task.sleep("nap", 60)

    attempts = Attempts(handler)
    assert isinstance(attempts.one(), Failed)
    assert attempts.until_awake() == Succeeded()
    assert (seen, caplog.text) == (["cbd", "acbd", "acbd"], "")


def test_a_timer_ends_after_the_steps_that_ended_before_the_sleep():
    shop, seen = Shop("a"), []

    async def handler(task):
        quotes = []
        other = asyncio.create_task(shop.append(quotes, "a"))
        await task.sleep("nap", 60)
        quotes.append("nap")
        await other
        seen.append(quotes)

    assert Attempts(handler).until_awake() == Succeeded()
    assert seen == [["a", "nap"]]


@pytest.mark.parametrize("change", ["removes a branch", "adds a step", "adds a step to each branch"])
def test_a_deployment_that_changes_other_steps_keeps_the_order(change, patient, caplog):
    shop, seen = Shop("xcba"), []

    async def handler(task):
        quotes, now = [], change if task.attempt > 1 else ""

        async def branch(name):
            if now == "adds a step to each branch":
                await task.step(f"new {name}", int)
            await shop.append([] if name == "x" else quotes, name)

        if now == "adds a step":
            await task.step("new", int)
        await asyncio.gather(*map(branch, "abc" if now == "removes a branch" else "abcx"))
        seen.append("".join(quotes))
        await task.sleep("nap", 60)
        await task.sleep("another nap", 60)

    assert Attempts(handler).until_awake() == Succeeded()
    assert (seen, caplog.text) == (["cba"] * 3, "")


def test_a_replay_that_cannot_follow_the_order_goes_on_and_warns(patient, caplog):
    async def changing(shop, quotes):
        if current_task().attempt == 1:
            await appended(shop, quotes)
        else:
            for name in "abc":
                await shop.append(quotes, name)

    seen = []
    assert Attempts(collecting(changing, Shop("cba"), seen)).until_awake() == Succeeded()
    assert (seen, caplog.text.count(LATE)) == (["cba", "abc"], 1)


def test_a_branch_that_is_late_beyond_the_grace_period_is_reported(monkeypatch, caplog):
    async def stalling(shop, quotes):
        async def late():
            while current_task().attempt > 1 and not quotes:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
            await shop.append(quotes, "b")

        await asyncio.gather(shop.append(quotes, "a"), late())

    monkeypatch.setattr(replay_order, "GRACE_S", 0.01)
    seen = []
    assert Attempts(collecting(stalling, Shop("ba"), seen)).until_awake() == Succeeded()
    assert (seen, caplog.text.count(LATE)) == (["ba", "ab"], 1)


def test_a_replay_waits_for_a_semaphore_that_another_task_holds(patient, caplog):
    async def limited(shop, quotes):
        limit = asyncio.Semaphore(2)

        async def stranger():
            async with limit:
                await asyncio.sleep(0.1)

        async def branch(name):
            async with limit:
                await shop.append(quotes, name)

        others = [
            asyncio.create_task(stranger(), context=Context()) for _ in range(current_task().attempt - 1)
        ]
        await asyncio.gather(*map(branch, "ab"))
        await asyncio.gather(*others)

    seen = []
    assert Attempts(collecting(limited, Shop("ba"), seen)).until_awake() == Succeeded()
    assert (seen, caplog.text) == (["ba", "ba"], "")


def test_results_that_an_earlier_version_has_stored_come_at_once(caplog):
    seen = []
    attempts = Attempts(collecting(appended, Shop("cba"), seen))
    attempts.one()
    attempts.fields = {name: raw for name, raw in attempts.fields.items() if not is_note_field(name)}
    assert attempts.one() == Succeeded()
    assert (seen, caplog.text) == (["cba", "abc"], "")


def test_only_concurrent_calls_store_turns_and_version_0_5_takes_them_for_forgotten_errors():
    async def handler(task):
        await task.step("before", int)
        await asyncio.gather(task.step("a", int), task.step("b", int))
        await task.step("after", int)
        await task.sleep("nap", 60)

    attempts = Attempts(handler)
    assert isinstance(attempts.one(), Sleeping)
    notes = {name: raw for name, raw in attempts.fields.items() if is_note_field(name)}
    del notes[ASLEEP_NOTE]
    journal = Journal.of(notes.pop(JOURNAL_NOTE))
    assert ([*journal.calls], journal.waits) == (["before", "a", "b", "after", "nap"], ("nap",))
    assert notes == {"step:\x1f!1/1 a": FORGOTTEN, "step:\x1f!2/1 b": FORGOTTEN}


def test_steps_that_are_gathered_directly_need_no_gap_between_them(monkeypatch):
    async def handler(task):
        return await asyncio.gather(*(task.step(str(number), int, number) for number in range(3)))

    monkeypatch.setattr(replay_order, "_GAP", 10**15)
    assert Attempts(handler).one() == Succeeded(b"[0,1,2]")


@pytest.mark.parametrize("run_loop", [asyncio.run, uvloop.run])
def test_the_event_loops_of_a_sync_handler_keep_their_order(run_loop):
    first, second, seen = Shop("cba"), Shop("zy"), []

    async def again(quotes):
        await asyncio.gather(*(second.append(quotes, name) for name in "yz"))

    def handler(task):
        task.stored.ledger.is_sync = False  # as in a worker
        quotes = []
        run_loop(appended(first, quotes))
        run_loop(again(quotes))
        seen.append("".join(quotes))
        task.sleep("nap", 60)

    assert Attempts(handler).until_awake() == Succeeded()
    assert seen == ["cbazy"] * 2


async def in_timeout(call):
    async with asyncio.timeout(limit_s()):
        return await call


async def in_wait_for_around_gather(call):
    return await asyncio.wait_for(asyncio.gather(call), limit_s())


def limit_s():
    """Only the second attempt, whose other branch is late, has a limit that can run out."""
    return 0.05 if current_task().attempt == 2 else 3600


def paying(limited, shop, effects):
    async def handler(task):
        has_paid = asyncio.Event()

        async def late():
            while task.attempt > 1 and not has_paid.is_set():  # noqa: ASYNC110
                await asyncio.sleep(0.001)
            await shop.step("a")

        async def pay():
            try:
                await limited(shop.step("b"))
            except TimeoutError:
                has_paid.set()
                await task.step("invoice", effects.append, "invoice")
            finally:
                has_paid.set()

        await asyncio.gather(late(), pay())
        await task.sleep("nap", 60)

    return handler


@pytest.mark.parametrize("limited", [in_timeout, in_wait_for_around_gather])
def test_a_time_limit_does_not_take_away_a_result_that_waits_for_its_turn(limited, patient, caplog):
    shop, effects = Shop("ab"), []
    attempts = Attempts(paying(limited, shop, effects))
    assert isinstance(attempts.one(), Sleeping)
    assert attempts.one() != Succeeded()
    assert attempts.one() == Succeeded()
    assert (shop.ended, effects, caplog.text.count(LATE)) == (["a", "b"], [], 1)


def test_a_replay_does_not_wait_for_a_turn_until_asyncio_wait_times_out(patient, monkeypatch):
    async def in_long_wait(call):
        await asyncio.wait([asyncio.ensure_future(call)], timeout=3600)

    monkeypatch.setattr(replay_order, "_SHARE_OF_WAIT", 0.0)
    assert Attempts(paying(in_long_wait, Shop("ab"), [])).until_awake() == Succeeded()


def test_a_worker_that_stops_a_waiting_result_lets_the_handler_clean_up(patient):
    shop, effects = Shop("ab"), []

    async def handler(task):
        async def stop():
            if task.attempt == 1:
                await shop.step("a")
            else:
                attempts.stopped_by = "timeout"  # the last one
                root.cancel()

        root, other = asyncio.current_task(), asyncio.create_task(stop())
        try:
            await shop.step("b")
        except asyncio.CancelledError:
            root.uncancel()
            await task.step("clean up", effects.append, "clean up")
        await other
        await task.sleep("nap", 60)

    attempts = Attempts(handler)
    assert (attempts.until_awake(), effects) == (Succeeded(), ["clean up"])


def test_the_steps_of_a_periodic_branch_do_not_use_up_the_timeout_of_a_replay(patient, monkeypatch):
    async def handler(task):
        async def report():
            await asyncio.sleep(3600 * (task.attempt - 1))
            await shop.step("a")

        reporter = asyncio.create_task(report())
        await shop.step("b")
        reporter.cancel()
        await task.sleep("nap", 60)

    shop = Shop("ab")
    attempts = Attempts(handler)
    assert isinstance(attempts.one(), Sleeping)
    monkeypatch.setattr(replay_order, "_SHARE_OF_TIMEOUT", 0.0001)
    assert attempts.one() == Succeeded()


def test_a_retry_of_many_branches_inspects_them_only_within_the_grace_period(monkeypatch):
    async def call(number):
        if current_task().attempt == 1 and number % 2:
            raise ValueError(number)

    async def handler(task):
        limit = asyncio.Semaphore(2)

        async def branch(number):
            async with limit:
                await task.step(str(number), call, number)
            seen.append(number)

        errors = await asyncio.gather(*map(branch, range(400)), return_exceptions=True)
        if any(errors):
            raise ExceptionGroup("calls", [*filter(None, errors)])

    def counting(*args):
        looks.append(None)
        return snapshot(*args)

    seen, looks, snapshot = [], [], Suspension.snapshot
    monkeypatch.setattr(Suspension, "snapshot", counting)
    attempts = Attempts(handler)
    assert isinstance(attempts.one(), Failed)
    monkeypatch.setattr(replay_order, "GRACE_S", 0.05)
    first, seen = seen, []
    assert attempts.one() == Succeeded()
    assert [number for number in seen if number in first] == first
    assert len(looks) <= 60  # each takes at least a millisecond of the grace period


def test_a_cancelled_step_is_not_called_while_the_replay_waits_for_a_late_branch(monkeypatch):
    calls = []

    async def endless():
        calls.append(None)
        await asyncio.sleep(3600)

    async def handler(task):
        loser = asyncio.create_task(task.step("loser", endless))
        await asyncio.sleep(0)
        if task.attempt > 1:
            task.stored.ledger.order.waited_s += 3600
            await asyncio.sleep(0.1)
        loser.cancel()
        await asyncio.wait([loser])
        await task.sleep("nap", 60)

    monkeypatch.setattr("chronosd.handlers.durable.ledger.GRACE_S", 0.01)
    assert (Attempts(handler).until_awake(), len(calls)) == (Succeeded(), 1)


@pytest.mark.parametrize("has_time_limit", [False, True])
def test_a_cancelled_step_delays_a_replayed_error_only_for_its_time_limit(monkeypatch, has_time_limit):
    """The error waits for the replay to reach the open child, which only a time limit can let it do."""

    async def hotel():
        async with asyncio.timeout(600) if has_time_limit else contextlib.nullcontext():
            await current_task().step("hotel", asyncio.Event().wait)

    async def trip(task):
        with contextlib.suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(hotel())
                group.create_task(Shop("a", failing="a").step("a"))
        await task.sleep("pause", 0.001)

    def recording(order, *, is_overdue):
        overdue.append(is_overdue)
        pass_over(order, is_overdue=is_overdue)

    overdue, pass_over = [], replay_order.ReplayOrder._pass_over
    monkeypatch.setattr(replay_order.ReplayOrder, "_pass_over", recording)
    monkeypatch.setattr(replay_order, "GRACE_S", 0.05 if has_time_limit else replay_order.GRACE_S)
    attempts = Attempts(trip)
    assert isinstance(attempts.one(), Sleeping)
    attempts.fields[Field.STEP + "notify"] = Wait(child="id").encode()
    assert (attempts.one(), overdue) == (Succeeded(), [has_time_limit])


@pytest.mark.python315
@pytest.mark.parametrize("sequence", ["abc", "bac", "cba"])
@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_a_race_of_eager_branches_has_the_same_winner_in_a_replay(sequence, run, patient):
    async def race(shop, quotes):
        async def branch(name):
            quotes.append(await shop.step(name) if name == sequence[0] else await losing(name))
            group.cancel()

        async with asyncio.TaskGroup() as group:
            for name in "abc":
                group.create_task(branch(name), eager_start=True)

    def losing(name):
        return current_task().step(name, asyncio.sleep, 3600)

    seen = []
    attempts = Attempts(collecting(race, Shop(sequence), seen))
    assert isinstance(run(attempts.one_async()), Sleeping)
    assert run(attempts.one_async()) == Succeeded()
    assert seen == [sequence[0]] * 2
