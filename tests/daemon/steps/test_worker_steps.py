"""Steps, cursors, progress and sleeps of handlers in a real worker."""

import json
from collections import Counter
from collections.abc import Callable

import pytest

from chronosd import Client, Inspector
from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.broker.message import decode
from chronosd.task import State
from tests.support.daemons.daemon import Daemon
from tests.support.daemons.worker import MakeWorker
from tests.support.servers.proxy import Proxy
from tests.support.waiting import LONG_S, wait_until

HANDLERS = """
def _call(task, name):
    ledger.write("call", task.id, task.attempt, name)
    return name, task.attempt

async def _call_async(task, name) -> tuple[str, int]:
    await asyncio.sleep(0)
    return _call(task, name)

def _tell(task, what, value):
    ledger.write(what, task.id, task.attempt, repr(value))

async def three(task: Task[Any]) -> None:
    first = await task.step("first", _call_async, task, "first")
    both = await asyncio.gather(*(task.step(name, _call_async, task, name) for name in ("left", "right")))
    _tell(task, "values", [first, *both])
    if task.attempt == 1:
        raise RuntimeError("told to")

def three_sync(task: Task[Any]) -> None:
    _tell(task, "values", [task.step(name, _call, task, name) for name in ("first", "left", "right")])
    if task.attempt == 1:
        raise RuntimeError("told to")

def _loop(task):
    _tell(task, "from", task.cursor)
    for n in range(task.cursor or 0, 10):
        task.cursor = n + 1
        task.progress(n + 1, 10, "rows")
        if n == 4 and task.attempt == 1:
            raise RuntimeError("told to")

async def loop(task: Task[Any]) -> None:
    _loop(task)

def loop_sync(task: Task[Any]) -> None:
    _loop(task)

async def slow(task: Task[Any]) -> None:
    async def call() -> int:
        _tell(task, "call", "slow")
        while not (ledger.path.parent / "go").exists():
            await asyncio.sleep(0.01)
        return 1
    _tell(task, "got", await task.step("slow", call))

async def sleeps(task: Task[Any]) -> None:
    await task.step("before", _call_async, task, "before")
    try:
        await task.sleep("cool off", "1d")
    except Exception:
        _tell(task, "caught", "")
    await task.step("after", _call_async, task, "after")

def sleeps_sync(task: Task[Any]) -> None:
    task.step("before", _call, task, "before")
    task.sleep("cool off", "1d")
    task.step("after", _call, task, "after")

async def sleeps_in_gather(task: Task[Any]) -> None:
    await asyncio.gather(sleeps(task), return_exceptions=True)

def sleeps_in_pool(task: Task[Any]) -> None:
    from concurrent.futures import ThreadPoolExecutor
    with ThreadPoolExecutor() as pool:
        pool.submit(sleeps_sync, task)

def days(task: Task[Any]) -> dict[int, str]:
    import datetime
    if task.cursor is None:
        task.cursor = datetime.date(2027, 3, 1), 7
        raise RuntimeError("told to")
    return {2: repr(task.cursor), 1: ""}

async def reports(task: Task[Any]) -> None:
    task.progress(1, None, "waits")
    task.cursor = {"row": 1}
    while not (ledger.path.parent / "go").exists():
        await asyncio.sleep(0.01)

async def after_crashes(task: Task[Any]) -> None:
    if task.attempt == 1:
        raise RuntimeError("told to")
    _tell(task, "begins", "")
    await task.step("first", _call_async, task, "first")
    while not (ledger.path.parent / "go").exists():
        await asyncio.sleep(0.01)

async def naps(task: Task[Any]) -> None:
    _tell(task, "begins", "")
    await task.sleep("nap", "1d")
    _tell(task, "woke", "")

async def in_threads(task: Task[Any]) -> None:
    async def main():
        return await asyncio.gather(*(task.step(name, _call_async, task, name) for name in ("left", "right")))
    _tell(task, "values", [
        await asyncio.to_thread(task.step, "first", _call, task, "first"),
        *await asyncio.to_thread(lambda: asyncio.run(main())),
    ])

async def forgets(task: Task[Any]) -> None:
    task.step("first", _call_async, task, "first")

async def other(task: Task[Any]) -> None:
    _tell(task, "runs", "")

def loses(task: Task[Any]) -> None:
    _tell(task, "waits", "")
    while not (ledger.path.parent / "go").exists():
        time.sleep(0.01)
    try:
        task.step("late", _call, task, "late")
    except Exception:
        _tell(task, "caught", "")
    _tell(task, "went on", "")
"""

KILLED = """
import os, signal
from chronosd import Task
from tests.support.apps.ledger import Ledger

ledger = Ledger.of_environment()

def call(task, name, dies_at):
    ledger.write("call", task.id, task.attempt, name)
    if task.attempt == dies_at:
        os.kill(os.getpid(), signal.SIGKILL)
    return name, task.attempt

def killed(task: Task) -> list:
    return [task.step(name, call, task, name, n) for n, name in enumerate(("first", "second", "third"))]
"""


@pytest.mark.parametrize("kind", ["three", "three_sync"])
def test_a_retry_gets_the_stored_results_and_calls_nothing_again(worker: MakeWorker, kind: str) -> None:
    one = worker(HANDLERS).start()
    task_id = one.enqueue(kind)
    wait_until(lambda: one.ids(State.RETRY) == {task_id}, what="a retry")
    assert one.hash(task_id)["step:first"] == b'["first",1]'
    one.forward()
    one.wait_settled()
    assert sorted(call.note for call in one.ledger.entries("call")) == ["first", "left", "right"]
    first, second = (values.note for values in one.ledger.entries("values"))
    assert first == second == "[('first', 1), ('left', 1), ('right', 1)]"
    assert one.hash(task_id) == {}


def test_a_retry_finds_its_steps_beside_a_message_that_is_read_alone(worker: MakeWorker) -> None:
    one = worker(HANDLERS, max_payload="8MiB").start()
    task_id = one.enqueue("three", "x" * 2_500_000)
    wait_until(lambda: one.ids(State.RETRY) == {task_id}, what="a retry")
    one.forward()
    one.wait_settled()
    assert sorted(call.note for call in one.ledger.entries("call")) == ["first", "left", "right"]


@pytest.mark.parametrize("kind", ["loop", "loop_sync"])
def test_a_retry_finds_the_cursor_where_the_last_attempt_left_it(worker: MakeWorker, kind: str) -> None:
    one = worker(HANDLERS).start()
    task_id = one.enqueue(kind, retention="1h")
    wait_until(lambda: one.ids(State.RETRY) == {task_id}, what="a retry")
    one.forward()
    one.wait_settled()
    assert [entry.note for entry in one.ledger.entries("from")] == ["None", "5"]
    assert json.loads(one.hash(task_id)["progress"])[:3] == [10, 10, "rows"]


@pytest.mark.parametrize("kind", ["sleeps", "sleeps_sync", "sleeps_in_gather", "sleeps_in_pool"])
def test_a_task_that_sleeps_goes_on_later_and_uses_up_no_retry(
    worker: MakeWorker, inspector: Inspector, kind: str
) -> None:
    one = worker(HANDLERS).start()
    task_id = one.enqueue(kind, max_retry=0, retention="1h")
    wait_until(lambda: one.ids(State.RETRY) == {task_id}, what="a task that sleeps")
    assert "task sleeps" in one.log_tail()
    if kind == "sleeps_in_pool":  # a provisional sleep goes on when the task is due, but an operator ends it
        one.forward()
        wait_until(lambda: one.log_tail().count("task sleeps") == 2 and one.ids(State.RETRY) == {task_id})
        inspector.run_task(task_id, one.queue.name)
    else:
        one.forward()
    one.wait_settled()
    calls = [(call.note, call.attempt) for call in one.ledger.entries("call")]
    assert calls == [("before", 1), ("after", 3 if kind == "sleeps_in_pool" else 2)]
    assert one.ids(State.COMPLETED) == {task_id}
    assert one.ledger.entries("caught") == []


def test_a_retry_finds_the_types_of_its_cursor(worker: MakeWorker) -> None:
    one = worker(HANDLERS).start()
    task_id = one.enqueue("days", retention="1h")
    wait_until(lambda: one.ids(State.RETRY) == {task_id}, what="a retry")
    assert one.hash(task_id)["cursor"] == b'["2027-03-01",7]'
    one.forward()
    one.wait_settled()
    assert decode(one.hash(task_id)["msg"]).result == b'{"2":"(datetime.date(2027, 3, 1), 7)","1":""}'


def test_a_task_sleeps_once_also_if_redis_does_not_know_the_script_that_stores_steps(
    worker: MakeWorker,
) -> None:
    """That script was loaded and run after the one that retries the task. By then the run had ended, so
    nothing was stored, and the next attempt slept again."""
    one = worker(HANDLERS).start()
    one.redis.script_flush()
    failed = one.enqueue("after_crashes")
    wait_until(lambda: one.ids(State.RETRY) == {failed}, what="a retry")
    task_id = one.enqueue("naps")
    wait_until(lambda: task_id in one.ids(State.RETRY), what="a task that sleeps")
    (one.directory / "go").touch()
    one.forward()
    wait_until(lambda: one.ledger.entries("woke") or one.ids(State.RETRY), what="its next attempt")
    assert len(one.ledger.entries("woke")) == 1


def test_steps_can_be_called_in_threads_and_event_loops_of_the_handler(worker: MakeWorker) -> None:
    """One in a thread was not called at all, and one in another event loop never returned."""
    one = worker(HANDLERS).start()
    one.enqueue("in_threads")
    one.wait_settled()
    (values,) = one.ledger.entries("values")
    assert values.note == "[('first', 1), ('left', 1), ('right', 1)]"


def test_a_task_whose_handler_does_not_await_a_step_is_archived(worker: MakeWorker) -> None:
    """The step was never called, and the task succeeded."""
    one = worker(HANDLERS)
    task_id = one.enqueue("forgets")
    one.start()
    wait_until(lambda: one.ids(State.ARCHIVED) == {task_id}, what="a dead letter")
    assert "step 'first' was never awaited" in one.hash(task_id)["msg"].decode()
    assert one.ledger.entries("call") == []


def test_a_task_that_got_past_its_crash_no_longer_runs_alone(worker: MakeWorker) -> None:
    """It may go on for hours, and would keep the whole worker to itself."""
    one = worker(HANDLERS, max_crashes=2).start()
    task_id = one.enqueue("after_crashes")
    wait_until(lambda: one.ids(State.RETRY) == {task_id}, what="a retry")
    one.redis.hset(one.queue.task(task_id), "crashes", "1")
    one.forward()
    wait_until(lambda: "step:first" in one.hash(task_id), what="the step")
    one.enqueue("other")
    wait_until(lambda: one.ledger.entries("runs"), what="another task beside it")
    (one.directory / "go").touch()
    one.wait_settled()


def test_progress_and_cursor_are_stored_while_the_handler_runs(worker: MakeWorker) -> None:
    one = worker(HANDLERS).start()
    task_id = one.enqueue("reports")
    wait_until(lambda: {"cursor", "progress"} <= one.hash(task_id).keys(), what="a cursor and a progress")
    assert one.hash(task_id)["cursor"] == b'{"row":1}'
    assert json.loads(one.hash(task_id)["progress"])[:3] == [1, None, "waits"]
    (one.directory / "go").touch()
    one.wait_settled()


def test_a_sync_handler_whose_task_another_worker_has_ends_at_its_next_step(worker: MakeWorker) -> None:
    """It would call function after function, beside the worker that has the task now."""
    one = worker(HANDLERS).start()
    task_id = one.enqueue("loses")
    wait_until(lambda: one.ledger.entries("waits"), what="the handler")
    one.redis.hset(one.queue.task(task_id), "sid", "9-9")
    (one.directory / "go").touch()
    wait_until(lambda: "lease lost" in one.log_tail() and not one.rows(), what="the end of the handler")
    assert one.ledger.entries("caught") == one.ledger.entries("went on") == []


def test_a_step_that_ends_while_redis_is_away_is_stored_later(
    worker: MakeWorker, fresh_server: EmbeddedServer
) -> None:
    with Proxy(fresh_server.url) as proxy:
        one = worker(HANDLERS, url=proxy.url, server_url=fresh_server.url).start()
        task_id = one.enqueue("slow")
        wait_until(lambda: one.ledger.entries("call"), what="the step")
        proxy.mode = "refuse"
        (one.directory / "go").touch()
        wait_until(lambda: one.log_records("redis failed"), what="a worker that has noticed")
        assert one.ledger.entries("got") == []
        assert "step:slow" not in one.hash(task_id)
        proxy.mode = "pass"
        one.wait_settled()
        assert len(one.ledger.entries("call")) == len(one.ledger.entries("got")) == 1


def test_a_step_whose_reply_is_lost_goes_on_and_is_not_a_lost_lease(
    worker: MakeWorker, fresh_server: EmbeddedServer
) -> None:
    with Proxy(fresh_server.url) as proxy:
        one = worker(HANDLERS, url=proxy.url, server_url=fresh_server.url).start()
        task_id = one.enqueue("slow")
        wait_until(lambda: one.ledger.entries("call"), what="the step")
        proxy.lose_reply(lambda: "step:slow" in one.hash(task_id))
        (one.directory / "go").touch()
        one.wait_settled()
        assert proxy.lost == 1
        assert len(one.ledger.entries("call")) == len(one.ledger.entries("got")) == 1
        assert one.log_records("lease lost") == []


def test_a_killed_worker_leaves_only_the_step_that_it_ran_to_be_repeated(
    daemon: Callable[..., Daemon], redis_url: str, namespace: str
) -> None:
    one = daemon(
        handlers=KILLED, config={"handlers": {"killed": "handlers:killed"}, "max_crashes": 2}
    ).start()
    with Client(redis_url, namespace=namespace, timeout=LONG_S) as client:
        info = client.enqueue("killed", retention="1h")
        # more crashes than max_crashes: each step that is done forgets those before it
        assert client.result(info, timeout=LONG_S) == [["first", 1], ["second", 2], ["third", 3]]
    calls = Counter(entry.note for entry in one.ledger.entries("call"))
    assert calls == {"first": 1, "second": 2, "third": 2}


LARGE = """
import weakref
gc.set_threshold(0)  # few objects hold the results, so the collector can take long to come by itself
_ledgers = []

async def large(task):
    for n in range(17):
        await task.step(f"s{n}", lambda: "x" * 1_000_000)
    _ledgers.append(weakref.ref(task.stored.ledger))
    if _ledgers[0]() is None:
        ledger.write("freed", task.id, task.attempt)
    if task.args:
        await task.step("last", lambda: 1 / 0)
"""


@pytest.mark.parametrize("fails", [False, True])
def test_large_results_of_an_ended_task_are_freed_while_others_run(worker: MakeWorker, fails: bool) -> None:
    one = worker(LARGE, concurrency=1).start()
    for _ in range(20):  # a timer may refer to a task for a moment, and collections are spaced out
        task_id = one.enqueue("large", fails, max_retry=0)
        one.wait_settled()
        one.redis.delete(one.queue.task(task_id))
        if one.ledger.entries("freed"):
            break
    assert one.ledger.entries("freed")
