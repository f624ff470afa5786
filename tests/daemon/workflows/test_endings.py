"""A task cleans up when it ends, and only then: in a worker, with stops, timeouts, retries and reruns."""

import asyncio
import inspect
import threading
from contextlib import suppress

import pytest

from chronosd import Client, SkipRetry, State, Worker, current_task, handler
from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.broker.tasks.cancel import Cancellation
from chronosd.broker.tasks.steps import CANCELLED_NOTE
from chronosd.errors import TaskNotResumable
from tests.support.servers.plain_client import connect
from tests.support.waiting import LONG_S, wait_until

effects: list[str] = []
broken: set[str] = set()
"""The effects that fail."""
letters: list[tuple[str, str]] = []
gate = threading.Event()
PROGRAMS = {}


def program(function):
    PROGRAMS[function.__name__] = function
    return function


def effect(name):
    effects.append(name)
    if name in broken:
        raise ConnectionError(f"{name}: 503")


def step(name):
    return current_task().step(name, effect, name)


def call(name):
    is_async = inspect.iscoroutinefunction(PROGRAMS[name])
    return (run_async if is_async else run_sync).bind(name)


async def hang(name="began"):
    """Returns only once the gate is open."""
    effects.append(name)
    while not gate.is_set():  # noqa: ASYNC110 - the test's thread sets it
        await asyncio.sleep(0.01)


@handler("endings:async", retention="1h", max_retry=1)
async def run_async(name: str):
    return await PROGRAMS[name](current_task())


@handler("endings:sync", retention="1h", max_retry=1)
def run_sync(name: str):
    return PROGRAMS[name](current_task())


@handler("endings:patient", retention="1h", retry={"base": "1000h", "cap": "1000h"})
async def run_with_late_retries(name: str):
    return await PROGRAMS[name](current_task())


@handler("endings:final timeouts", retention="1h", retry_on=(ConnectionError,))
async def run_with_final_timeouts(name: str):
    return await PROGRAMS[name](current_task())


@handler("endings:dead")
async def note_dead_letter(error: str, reason: str, **others):
    letters.append((error, reason))


FUNCTIONS = [run_async, run_sync, run_with_late_retries, run_with_final_timeouts, note_dead_letter]


@pytest.fixture
def new_worker(redis_url, namespace):
    for collection in (effects, broken, letters, gate):
        collection.clear()
    options = {
        "forward_interval": "20ms",
        "retry": {"base": "10ms", "cap": "10ms"},
        "concurrency": 8,
        "on_dead_letter": {"kind": "endings:dead", "cancelled": True},
    }
    return lambda **more: Worker(FUNCTIONS, redis=redis_url, namespace=namespace, **options, **more)


@pytest.fixture
def worker(new_worker):
    with new_worker():
        yield
        gate.set()


@pytest.fixture
def ended(client):
    """Waits for the end of a task, and returns its state and error."""

    def ended(task):
        wait_until(lambda: client.status(task).done)
        return client.status(task).state, client.status(task).error

    return ended


@pytest.fixture
def cancelled_in_work(worker, client):
    """Starts a program, and cancels it once it hangs."""

    def cancelled_in_work(function):
        task = client.enqueue(call(function.__name__))
        wait_until(lambda: "began" in effects)
        assert client.cancel(task) is Cancellation.MARKED
        return task

    return cancelled_in_work


CANCELLED = State.ARCHIVED, "cancelled"


# -- stops and timeouts ----------------------------------------------------------------------------------


@program
async def order(task):
    await step("charge")
    try:
        await task.step("ship", hang)
    except asyncio.CancelledError:
        await step("refund")
        raise


def test_a_deployment_during_a_step_refunds_nothing(new_worker, client, caplog):
    task = client.enqueue(call("order"))
    with new_worker(shutdown_timeout="10ms"):
        wait_until(lambda: "began" in effects)
    gate.set()
    with new_worker():
        client.result(task, timeout=LONG_S)
    assert effects == ["charge", "began", "began"]
    assert "step 'refund' is refused" in caplog.text


def test_a_task_that_is_cancelled_after_a_stop_cleans_up(new_worker, client, ended):
    task = client.enqueue(call("order"))
    with new_worker(shutdown_timeout="10ms"):
        wait_until(lambda: "began" in effects)
    assert client.cancel(task) is Cancellation.MARKED
    with new_worker():
        assert ended(task) == CANCELLED
    assert effects == ["charge", "began", "refund"]


ROWS = """
    import asyncio
    from chronosd import current_task, handler
    from chronosd.handlers.durable import steps

    steps.CURSOR_S = 3600  # only the end of the attempt writes it

    @handler("rows")
    async def rows():
        try:
            await current_task().step("first", int)
            await asyncio.sleep(3600)
        except asyncio.CancelledError:
            current_task().cursor = 7
            raise
"""


def test_a_cursor_that_is_set_at_a_stop_is_written_before_the_worker_exits(daemon, client, inspector):
    running = daemon(handlers=ROWS, config={"handlers": ["handlers"]}, shutdown_timeout="10ms").start()
    task = client.enqueue("rows")
    wait_until(lambda: inspector.find_task(task.id).has_steps)
    running.stop()
    assert inspector.find_task(task.id).cursor == 7


@program
async def slow_order(task):
    try:
        await task.step("ship", asyncio.sleep, LONG_S)
    finally:
        await task.step("refund", effects.append, f"refund in attempt {task.attempt}")


@pytest.mark.parametrize(("function", "attempt"), [(run_async, 2), (run_with_final_timeouts, 1)])
def test_only_the_last_timeout_cleans_up(worker, client, ended, function, attempt):
    state, error = ended(client.enqueue(function.bind("slow_order"), timeout="100ms", max_retry=1))
    assert (state, effects) == (State.ARCHIVED, [f"refund in attempt {attempt}"])
    assert error.startswith("TimeoutError")


# -- cancellations ---------------------------------------------------------------------------------------


def in_retry(client, name):
    task = client.enqueue(run_with_late_retries.bind(name))
    wait_until(lambda: client.status(task).state is State.RETRY)
    return task


@program
async def failing_order(task):
    try:
        await step("ship")
    except asyncio.CancelledError:
        await step("refund")
        raise


def test_a_task_that_is_cancelled_in_a_retry_cleans_up(worker, client, inspector, ended):
    broken.add("ship")
    task = in_retry(client, "failing_order")
    assert client.cancel(task) is Cancellation.MARKED
    assert (ended(task), effects) == (CANCELLED, ["ship", "refund"])
    assert inspector.run_tasks("default", [task.id]) == {task.id: "cleaned"}


@program
async def without_clean_up(task):
    await step("charge")
    await step("ship")
    await task.step("wait", hang)


def test_a_retry_without_a_clean_up_is_cancelled_without_a_worker(worker, client, inspector):
    broken.add("ship")
    task = in_retry(client, "without_clean_up")
    inspector.pause("default")
    assert client.cancel(task) is Cancellation.REMOVED


def test_a_task_that_is_cancelled_in_a_step_without_a_clean_up_is_resumed(
    cancelled_in_work, client, inspector, ended
):
    task = cancelled_in_work(without_clean_up)
    assert ended(task) == CANCELLED
    gate.set()
    assert inspector.run_all("default").left_out == 1
    assert inspector.run_all("default", include_decisions=True).moved == 1
    client.result(task, timeout=LONG_S)
    assert effects == ["charge", "ship", "began", "began"]


@program
async def refund(task):
    await step("refund")


@program
async def subscription(task):
    try:
        await task.step("provision", hang)
        await step("bill")
    finally:
        await task.run("child", call("refund"))
        await task.sleep("pause", "10ms")
        await step("release")


@program
async def nested_subscription(task):
    await task.step("outer", subscription, task)


@program
async def subscription_in_a_branch(task):
    await asyncio.gather(task.step("other", asyncio.sleep, LONG_S), subscription(task))


@program
def sync_subscription(task):
    def provision():
        effects.append("began")
        wait_until(lambda: task.stored.ledger.stopped_by)

    try:
        task.step("provision", provision)
        step("bill")
    finally:
        task.run("child", call("refund"))
        step("release")


@pytest.mark.parametrize(
    "function", [subscription, nested_subscription, subscription_in_a_branch, sync_subscription]
)
def test_a_task_that_is_cancelled_in_a_step_may_wait_in_its_clean_up_and_is_never_resumed(
    cancelled_in_work, inspector, ended, function
):
    task = cancelled_in_work(function)
    assert (ended(task), effects) == (CANCELLED, ["began", "refund", "release"])
    assert inspector.run_all("default").left_out == 1
    with pytest.raises(TaskNotResumable):
        inspector.run_task(task.id)
    assert wait_until(lambda: letters) == [("cancelled", "cancelled")]


@program
async def streaming(task):
    streamed = []

    async def stream():
        streamed.extend("abc")
        await hang()

    try:
        await task.step("stream", stream)
    except asyncio.CancelledError:
        await step(f"bill {len(streamed)}")
        raise


def test_a_clean_up_has_the_local_variables_of_the_cancelled_step(cancelled_in_work, ended):
    assert (ended(cancelled_in_work(streaming)), effects) == (CANCELLED, ["began", "bill 3"])


@program
async def saving_a_part(task):
    try:
        await task.step("work", hang)
    except asyncio.CancelledError:
        await step("save")
    await step("report")
    return "partial"


def test_a_cancelled_handler_that_saves_a_partial_result_succeeds(cancelled_in_work, client):
    assert client.result(cancelled_in_work(saving_a_part), timeout=LONG_S) == "partial"
    assert effects == ["began", "save", "report"]


@program
async def swallowing(task):
    try:
        await task.step("work", hang)
    except asyncio.CancelledError:
        await step("save")
    await task.sleep("nap", "1h")


def test_a_cancelled_handler_that_goes_on_cannot_wait(cancelled_in_work, ended):
    assert (ended(cancelled_in_work(swallowing)), effects) == (CANCELLED, ["began", "save"])


@program
async def in_plain_code(task):
    try:
        await hang()
        effects.append("sent")
    finally:
        await step("release")
        await task.sleep("pause", "10ms")
        await step("report")


def test_plain_code_that_is_cancelled_never_runs_again(cancelled_in_work, inspector, ended, caplog):
    task = cancelled_in_work(in_plain_code)
    assert (ended(task), effects) == (CANCELLED, ["began", "release"])
    assert "'pause', because it cannot wait" in caplog.text
    assert inspector.run_tasks("default", [task.id]) == {task.id: "cleaned"}


@program
async def slow_clean_up(task):
    try:
        await task.step("work", hang)
    finally:
        await task.step("release", hang, "releasing")
        await step("report")


def test_a_stop_during_a_clean_up_in_place_lets_the_next_worker_continue_it(new_worker, client, ended):
    task = client.enqueue(call("slow_clean_up"))
    with new_worker(shutdown_timeout="10ms"):
        wait_until(lambda: effects)
        client.cancel(task)
        wait_until(lambda: "releasing" in effects)
    gate.set()
    with new_worker():
        assert (ended(task), effects) == (CANCELLED, ["began", "releasing", "releasing", "report"])


def test_a_clean_up_is_stored_before_its_first_step_is_called(cancelled_in_work, client, redis, ended):
    @program
    async def probing(task):
        key = client.core.namespace.queue("default").task(task.id)
        try:
            await task.step("work", hang)
        finally:
            await task.step("release", lambda: effects.append(redis.hexists(key, CANCELLED_NOTE)))

    assert (ended(cancelled_in_work(probing)), effects) == (CANCELLED, ["began", True])


# -- clean-ups that fail ---------------------------------------------------------------------------------


@program
async def in_a_wait(task):
    try:
        await asyncio.gather(step("began"), task.sleep("nap", "1h"))
        await step("ship")
    finally:
        await step("refund")


@program
async def in_a_step(task):
    try:
        await task.step("ship", hang)
    finally:
        await step("refund")


@program
async def in_a_later_branch(task):
    await asyncio.gather(task.step("other", asyncio.sleep, LONG_S), in_a_step(task))


@program
async def in_a_branch_whose_error_is_dropped(task):
    await asyncio.gather(in_a_step(task), return_exceptions=True)


@pytest.mark.parametrize(
    "function", [in_a_wait, in_a_step, in_a_later_branch, in_a_branch_whose_error_is_dropped]
)
def test_a_clean_up_that_fails_is_retried_reported_and_continued(
    cancelled_in_work, client, inspector, ended, function
):
    broken.add("refund")
    task = cancelled_in_work(function)
    failure = "ConnectionError: refund: 503"
    assert (ended(task), effects) == ((State.ARCHIVED, failure), ["began", "refund", "refund"])
    assert wait_until(lambda: letters) == [(failure, "failed")]
    assert (inspector.find_task(task.id).decision, client.status(task).cancel_requested) == (None, True)
    broken.clear()
    inspector.run_task(task.id)
    assert (ended(task), effects) == (CANCELLED, ["began", "refund", "refund", "refund"])


def test_retry_on_applies_to_the_error_of_a_branch_that_cleans_up(worker, client):
    broken.add("refund")
    task = client.enqueue(run_with_final_timeouts.bind("in_a_branch_whose_error_is_dropped"))
    wait_until(lambda: "began" in effects)
    client.cancel(task)
    wait_until(lambda: effects.count("refund") > 1 or client.status(task).done)
    assert effects.count("refund") > 1


def test_a_bulk_rerun_continues_a_clean_up_whose_child_has_failed(cancelled_in_work, inspector, ended):
    broken.add("refund")
    task = cancelled_in_work(subscription)
    assert "refund: 503" in ended(task)[1]
    broken.clear()
    assert inspector.run_all("default").moved == 2
    assert (ended(task), effects) == (CANCELLED, ["began", "refund", "refund", "refund", "release"])


@program
async def raising_its_own_error(task):
    try:
        await task.step("ship", hang)
    except asyncio.CancelledError:
        with suppress(ConnectionError):
            await step("notify")
        await step("refund")
        raise LookupError("the order is cancelled") from None


def test_a_clean_up_that_ends_with_an_error_of_the_handler_has_not_failed(cancelled_in_work, ended):
    broken.add("notify")
    task = cancelled_in_work(raising_its_own_error)
    assert (ended(task), effects) == (CANCELLED, ["began", "notify", "refund"])


# -- errors ----------------------------------------------------------------------------------------------


@program
def saga(task):
    try:
        step("ship")
    except ConnectionError as error:
        step("refund")
        raise SkipRetry("refunded") from error


@program
def marking(task):
    try:
        step("mail")
    except Exception:
        effects.append("mark failed")  # plain code, because it undoes nothing
        raise


def test_a_bulk_rerun_leaves_out_a_saga_that_has_given_up(worker, client, inspector, ended):
    broken.update({"ship", "mail"})
    given_up, marked = (client.enqueue(call(name), max_retry=0) for name in ("saga", "marking"))
    assert [ended(task)[0] for task in (given_up, marked)] == [State.ARCHIVED] * 2
    wait_until(lambda: len(letters) == 2)
    assert {reason for _, reason in letters} == {"failed"}
    broken.clear()
    effects.clear()
    assert inspector.run_all("default").left_out == 1
    client.result(marked, timeout=LONG_S)
    assert (effects, inspector.find_task(given_up.id).decision) == (["mail"], "compensated")


@program
async def flaky(task):
    effects.append("work")
    if task.attempt == 1:
        raise ConnectionError


@program
async def with_a_child(task):
    try:
        await task.run("work", call("flaky"))
    finally:
        await step("release")


def test_a_child_is_retried_before_the_finally_block_of_its_parent(worker, client):
    client.result(client.enqueue(call("with_a_child")), timeout=LONG_S)
    assert effects == ["work", "work", "release"]


@program
async def ships_by_a_child(task):
    await task.step("charge", hang, "charge")
    try:
        await task.run("ship", call("ships_by_a_child"))
    finally:
        await step("refund")


@pytest.mark.usefixtures("new_worker")
def test_an_order_that_a_full_server_has_postponed_is_refunded_when_it_is_cancelled(tmp_path):
    with (
        EmbeddedServer(tmp_path) as server,
        connect(server.url) as redis,
        Client(server.url, timeout=LONG_S) as client,
        Worker(FUNCTIONS, redis=server.url),
    ):
        order = client.enqueue("endings:async", {"name": "ships_by_a_child"})
        wait_until(lambda: effects)
        redis.config_set("maxmemory", 1)
        gate.set()
        wait_until(lambda: client.status(order).state is State.RETRY)
        assert client.cancel(order) is Cancellation.MARKED
        redis.config_set("maxmemory", 0)
        wait_until(lambda: client.status(order).done)
    assert effects == ["charge", "refund"]
