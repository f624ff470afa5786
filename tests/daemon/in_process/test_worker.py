"""A worker in the test's own process: its start, its waits, its stop and its log."""

import asyncio
import logging
import sqlite3
import sys
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import pytest

from chronosd import (
    BrokerUnavailable,
    ChronosError,
    Client,
    ConfigError,
    Inspector,
    ResultTimeout,
    State,
    Worker,
    connect,
    current_task,
    default_client,
    handler,
)
from chronosd.functions.default_client import worker_clients
from chronosd.in_process import engine
from chronosd.supervisor.in_process import InProcessSupervisor
from chronosd.worker import loop as worker_loop
from chronosd.worker import replies as worker_replies
from tests.daemon.in_process.conftest import MakeWorker
from tests.support.apps.outboxes import Shop
from tests.support.servers.proxy import Proxy
from tests.support.servers.sentinels import Sentinels
from tests.support.waiting import LONG_S, wait_until

events: list[Any] = []
released = threading.Event()


@handler("guest:note")
async def note(text: str) -> None:
    events.append(text)


@handler("guest:where")
async def where() -> None:
    events.append((asyncio.get_running_loop(), current_task().state))


@handler("guest:relay")
def relay() -> None:
    events.append(default_client().namespace)


@handler("guest:held", retention="1m")
def held() -> None:
    events.append("started")
    released.wait(LONG_S)
    current_task().step("late", events.append, "step")
    events.append("finished")


@handler("guest:overdue", timeout="50ms", max_retry=0)
def overdue() -> None:
    released.wait(LONG_S)
    raise ValueError("late")


@handler("guest:waiting")
async def waiting() -> None:
    events.append("waiting")
    await asyncio.sleep(600)


@handler("guest:threaded")
async def threaded() -> None:
    await asyncio.to_thread(lambda: events.append("threaded") or released.wait(LONG_S))


@handler("guest:failing", max_retry=0)
def failing() -> None:
    raise ValueError("redis://user:secret@host")


@asynccontextmanager
async def lifespan() -> AsyncIterator[str]:
    yield "state"
    events.append("lifespan ended")


@asynccontextmanager
async def broken_lifespan() -> AsyncIterator[None]:
    raise ValueError("no database")
    yield


@asynccontextmanager
async def hanging_lifespan() -> AsyncIterator[None]:
    events.append("entering")
    await asyncio.sleep(600)
    yield


def connect_to_shop() -> sqlite3.Connection:
    return sqlite3.connect(events[0])


@pytest.fixture(autouse=True)
def _no_thread_is_left(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(sys, "path", list(sys.path))
    before = set(threading.enumerate())
    events.clear()
    released.clear()
    yield
    released.set()
    ours = ("chronosd-", "handler-", "outbox")
    wait_until(lambda: not [t for t in set(threading.enumerate()) - before if t.name.startswith(ours)])
    assert not worker_clients


def counts(inspector: Inspector) -> dict[str, int]:
    stats = inspector.queue_stats("default")
    states = ("pending", "active", "scheduled", "retry", "archived", "completed")
    return {state: getattr(stats, state) for state in states if getattr(stats, state)}


# -- start ----------------------------------------------------------------------------------------------


def test_async_handlers_run_on_the_loop_of_async_with_and_get_the_lifespan(in_process: MakeWorker) -> None:
    async def main() -> None:
        async with in_process(where, lifespan=lifespan) as worker:
            await where.aenqueue()
            await worker.await_idle()
        assert events == [(asyncio.get_running_loop(), "state"), "lifespan ended"]

    asyncio.run(main())


def test_entering_raises_if_redis_does_not_answer(in_process: MakeWorker, tmp_path: Path) -> None:
    worker = in_process(note, redis=f"unix://{tmp_path}/absent.sock", startup_timeout="200ms")
    with pytest.raises(BrokerUnavailable, match=r"absent\.sock"), worker:
        pytest.fail("entered")


def test_entering_raises_what_the_lifespan_has_raised(in_process: MakeWorker) -> None:
    async def main() -> None:
        async with in_process(note, lifespan=broken_lifespan):
            pytest.fail("entered")

    with pytest.raises(ChronosError, match="broken_lifespan: ValueError: no database"):
        asyncio.run(main())


def test_entering_raises_if_a_handler_is_missing_and_leaves_no_server(in_process: MakeWorker) -> None:
    worker = in_process(redis="embedded://", handlers={"gone": "no_such_module:gone"})
    with pytest.raises(ConfigError, match=r"^Worker: handlers\.gone: .*no_such_module"), worker:
        pytest.fail("entered")


def test_ctrl_c_during_an_import_is_raised_as_it_is(in_process: MakeWorker, tmp_path: Path) -> None:
    (tmp_path / "slow_import.py").write_text("raise KeyboardInterrupt")
    with pytest.raises(KeyboardInterrupt), in_process(handlers=["slow_import"], pythonpath=[tmp_path]):
        pytest.fail("entered")


def test_a_start_that_is_cancelled_leaves_nothing_running(in_process: MakeWorker) -> None:
    async def main() -> None:
        entering = asyncio.create_task(in_process(note, lifespan=hanging_lifespan).__aenter__())
        await asyncio.to_thread(wait_until, lambda: events)
        entering.cancel()
        await asyncio.wait([entering])
        assert entering.cancelled()
        assert "chronosd-supervisor" not in [thread.name for thread in threading.enumerate()]

    asyncio.run(main())


def test_a_worker_is_used_only_inside_one_block(in_process: MakeWorker) -> None:
    worker = in_process(note)
    with pytest.raises(RuntimeError, match="not running"):
        worker.wait_idle()
    with worker, pytest.raises(RuntimeError, match="already running"):
        worker.__enter__()
    with pytest.raises(RuntimeError, match="not running"):
        _ = worker.client


def test_a_file_runs_with_one_worker_that_is_never_recycled(
    in_process: MakeWorker, tmp_path: Path, redis_url: str, namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "chronos.yaml"
    file.write_text(f"queues: [default]\nworkers: 4\nrecycle: {{max_tasks: 1}}\nhandlers: [{__name__}]\n")
    with Worker.from_config(file, redis=redis_url, namespace=namespace) as worker:
        for text in "abc":
            note.enqueue(text)
        worker.wait_idle()
        assert [thread.name for thread in threading.enumerate()].count("chronosd-loop") == 1
    assert sorted(events) == ["a", "b", "c"]
    (warning,) = [record for record in caplog.records if "keys ignored" in record.getMessage()]
    assert (warning.levelname, warning.chronosd["keys"]) == ("WARNING", ["recycle", "workers"])


def test_a_file_can_have_successes_logged_at_info(
    in_process: MakeWorker, tmp_path: Path, redis_url: str, namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "chronosd")
    file = tmp_path / "chronos.yaml"
    file.write_text(f"queues: [default]\nlog: {{successes: true}}\nhandlers: [{__name__}]\n")
    with Worker.from_config(file, redis=redis_url, namespace=namespace) as worker:
        note.enqueue("a")
        worker.wait_idle()
    assert caplog.text.count("task succeeded") == 1
    assert "keys ignored" not in caplog.text


# -- clients --------------------------------------------------------------------------------------------


def test_a_connected_client_stays_the_default(in_process: MakeWorker, client: Client) -> None:
    with in_process(note) as worker:
        assert default_client() is worker.client
        with connect(client):
            assert default_client() is client


def test_handlers_enqueue_through_their_own_worker(in_process: MakeWorker, namespace: str) -> None:
    with in_process(relay) as first, in_process(relay, namespace=f"{namespace}b"):
        first.client.enqueue(relay.bind())
        first.wait_idle()
    assert events == [namespace]


# -- waiting --------------------------------------------------------------------------------------------


def test_delayed_tasks_count_for_wait_idle_unless_it_is_told_otherwise(in_process: MakeWorker) -> None:
    with in_process(note) as worker:
        note.using(delay="1h").enqueue("later")
        note.enqueue("now")
        worker.wait_idle(delayed=False)
        with pytest.raises(
            TimeoutError, match=r"tasks in default did not finish within 100ms.*delayed=False"
        ):
            worker.wait_idle("100ms")
    assert events == ["now"]


def test_paused_queues_do_not_count_for_wait_idle(
    in_process: MakeWorker, client: Client, inspector: Inspector
) -> None:
    client.enqueue(note.bind("paused"))
    inspector.pause("default")
    with in_process(note) as worker:
        worker.wait_idle()
    assert counts(inspector) == {"pending": 1}


def test_a_blocking_wait_on_the_loop_of_the_worker_is_rejected(in_process: MakeWorker) -> None:
    async def main() -> None:
        async with in_process(note) as worker:
            for wait in (worker.wait, worker.wait_idle):
                with pytest.raises(RuntimeError, match="would block the event loop"):
                    wait()

    asyncio.run(main())


def test_a_result_that_times_out_on_the_loop_of_the_worker_names_the_reason(in_process: MakeWorker) -> None:
    async def main() -> None:
        async with in_process(held):
            with pytest.raises(ResultTimeout, match=r"blocks the event loop.*aresult"):
                held.enqueue().result(timeout="50ms")
            released.set()

    asyncio.run(main())


def test_a_stop_before_the_start_is_not_lost(in_process: MakeWorker) -> None:
    worker = in_process(note)
    worker.stop()
    with worker:
        worker.wait()
        with pytest.raises(ChronosError, match="has stopped"):
            wait_until(lambda: worker.wait_idle())


def test_a_cancelled_sync_handler_keeps_its_task_until_it_returns(
    in_process: MakeWorker, inspector: Inspector
) -> None:
    with in_process(held, waiting) as worker:
        tasks = [held.enqueue(), waiting.enqueue()]
        wait_until(lambda: len(events) == 2)
        for task in tasks:
            worker.client.cancel(task.id)
        wait_until(lambda: counts(inspector).get("active") == 1)
        assert inspector.find_task(tasks[0].id).state is State.ACTIVE
        released.set()
        worker.wait_idle()
    assert events.count("started") == 1


# -- stop -----------------------------------------------------------------------------------------------


def test_a_stuck_handler_keeps_its_lease_and_its_steps_after_the_block(
    in_process: MakeWorker, inspector: Inspector, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The async task beside it is requeued at once, without using up a retry."""
    monkeypatch.setattr(engine, "CLOSING_S", 0.1)
    with in_process(held, waiting, shutdown_timeout=0, kill_grace=0):
        stuck, cut_short = held.enqueue(), waiting.enqueue()
        wait_until(lambda: len(events) == 2)
    wait_until(lambda: counts(inspector) == {"pending": 1, "active": 1})
    assert inspector.find_task(cut_short.id).message.retried == 0
    released.set()
    wait_until(lambda: counts(inspector) == {"pending": 1, "completed": 1})
    assert events[2:] == ["step", "finished"]
    assert inspector.find_task(stuck.id).state is State.COMPLETED


def test_a_task_that_is_cut_short_is_not_requeued_beside_its_thread(
    in_process: MakeWorker, inspector: Inspector, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine, "CLOSING_S", 0.1)
    with in_process(threaded, waiting, shutdown_timeout=0):
        task = threaded.enqueue()
        waiting.enqueue()
        wait_until(lambda: len(events) == 2)
    wait_until(lambda: counts(inspector).get("pending"))
    assert inspector.find_task(task.id).state is State.ACTIVE
    released.set()
    wait_until(lambda: counts(inspector) == {"pending": 2})


def test_a_failure_of_the_supervisor_is_raised_by_wait_and_at_the_end_of_the_block(
    in_process: MakeWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = in_process(note).__enter__()
    monkeypatch.setattr(InProcessSupervisor, "run_timers", lambda _: 1 / 0)
    for call in (worker.wait, lambda: worker.__exit__(None, None, None)):
        with pytest.raises(ChronosError, match="the supervisor has failed: ZeroDivisionError"):
            call()


def test_a_worker_that_fails_is_replaced(in_process: MakeWorker, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_once(_worker: Any) -> None:
        monkeypatch.setattr(worker_loop, "compose_cycle", compose)
        raise ZeroDivisionError

    compose = worker_loop.compose_cycle
    with in_process(note, waiting) as worker:
        task = waiting.enqueue()
        wait_until(lambda: events)
        monkeypatch.setattr(worker_loop, "compose_cycle", fail_once)
        note.enqueue("after")
        wait_until(lambda: "after" in events and events.count("waiting") == 2)
        worker.client.cancel(task.id)
        worker.wait_idle()


def test_a_handler_whose_step_was_being_written_does_not_block_the_replacement(
    in_process: MakeWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail_at_a_step(worker: Any, cycle: Any, replies: Any) -> None:
        if any(batch.steps for batch in cycle.batches):
            monkeypatch.setattr(worker_replies, "apply", apply)
            raise ZeroDivisionError
        await apply(worker, cycle, replies)

    apply = worker_replies.apply
    monkeypatch.setattr(worker_replies, "apply", fail_at_a_step)
    released.set()
    with in_process(held, shutdown_timeout=0):
        held.enqueue().result(timeout=LONG_S)
    assert events == ["started", "step", "started", "finished"]


# -- the log --------------------------------------------------------------------------------------------


def errors_in(caplog: pytest.LogCaptureFixture) -> list[logging.LogRecord]:
    return [record for record in caplog.records if record.levelno >= logging.ERROR]


def test_a_final_failure_is_logged_once_with_its_exception(in_process: MakeWorker, caplog) -> None:
    with in_process(failing) as worker:
        task = failing.enqueue()
        worker.wait_idle()
    (record,) = errors_in(caplog)
    assert (record.name, record.task_id, record.exc_info[0]) == ("chronosd.errors", task.id, ValueError)


def test_lines_go_to_the_loggers_of_the_application_without_passwords(
    in_process: MakeWorker, caplog, capfd
) -> None:
    caplog.set_level(logging.INFO, "chronosd")
    with in_process(failing) as worker:
        task = failing.using(max_retry=1).enqueue()
        worker.wait_idle(delayed=False)
    lines = [record.getMessage() for record in caplog.records if record.name != "chronosd.errors"]
    assert any(line.startswith("ready workers=1") for line in lines)
    assert any(line.startswith("task failed, will retry") and task.id in line for line in lines)
    assert not any("secret" in line for line in lines)
    assert capfd.readouterr() == ("", "")


def test_an_overdue_handler_is_reported_once_and_its_failure_too(in_process: MakeWorker, caplog) -> None:
    with in_process(overdue, kill_grace=0) as worker:
        overdue.enqueue()
        wait_until(lambda: errors_in(caplog))
        beat_at = time.monotonic()
        wait_until(lambda: time.monotonic() > beat_at + 0.6)  # another beat
        released.set()
        worker.wait_idle()
    first, second = (record.getMessage() for record in errors_in(caplog))
    assert "runs past its timeout" in first
    assert second.endswith("ValueError: late")


# -- servers and databases ------------------------------------------------------------------------------


def test_the_outbox_is_relayed(in_process: MakeWorker, client: Client, tmp_path: Path) -> None:
    events.append(tmp_path / "shop.db")
    with closing(Shop(events[0], client)) as shop:
        shop.add("guest:note", {"text": "from the outbox"})
        with in_process(note, outbox={"connect": connect_to_shop, "every": "100ms"}):
            wait_until(lambda: "from the outbox" in events)
        assert "outbox" not in [thread.name for thread in threading.enumerate()]


def test_a_stop_without_redis_says_that_leases_recover_the_tasks(
    in_process: MakeWorker, proxy: Proxy, caplog
) -> None:
    with in_process(waiting, redis=proxy.url, shutdown_timeout="100ms"):
        waiting.enqueue()
        wait_until(lambda: events)
        proxy.mode = "refuse"
    wait_until(lambda: "tasks left to be recovered when their leases expire" in caplog.text)


def test_the_worker_follows_a_failover_of_sentinel(in_process: MakeWorker, tmp_path: Path) -> None:
    with Sentinels(tmp_path) as sentinels, in_process(note, redis=sentinels.url) as worker:
        note.enqueue("before")
        worker.wait_idle()
        old = sentinels.servers[sentinels.primary]
        sentinels.fail_over()
        old.kill()
        with Client(sentinels.url, namespace=worker.client.namespace, timeout=LONG_S) as client:
            client.enqueue(note.bind("after"), delay="100ms")  # needs the supervisor too
        wait_until(lambda: "after" in events)
