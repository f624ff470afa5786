"""``handlers_example/batches.py`` stores each row once, whatever happens to its batch."""

import asyncio
import os
import signal
import sqlite3
import threading
from contextlib import closing

import pytest

from chronosd.task import State
from chronosd.testing import Rejected, Succeeded, run_async
from handlers_example import batches
from tests.support.waiting import LONG_S, wait_until

IDS = ["a", "b", "c"]
HELD_INSERTS = """
import pathlib, time
from handlers_example import batches

folder, insert = pathlib.Path({folder!r}), batches.insert

def held_insert(rows):
    if {is_committed}:
        insert(rows)
    for task_id, *_ in rows:
        (folder / task_id).touch()
    while not (folder / "go").exists():
        time.sleep(0.01)
    insert(rows)

def setup():
    batches.insert = held_insert
"""


@pytest.fixture(autouse=True)
def database(tmp_path, monkeypatch):
    monkeypatch.setenv("EXAMPLE_VISITS", str(tmp_path / "visits"))


def stored() -> list[str]:
    with closing(sqlite3.connect(os.environ["EXAMPLE_VISITS"])) as connection:
        return sorted(task_id for (task_id,) in connection.execute("SELECT task_id FROM visits"))


def visit(task_id: str, seconds: int = 1, attempt: int = 1) -> asyncio.Task:
    call = batches.record_visit.bind("/", seconds)
    return asyncio.create_task(run_async(call, id=task_id, attempt=attempt))


@pytest.mark.parametrize(("attempt", "expected"), [(1, [3]), (2, [1, 1, 1])])
def test_first_attempts_share_an_insert_and_retries_do_not(monkeypatch, attempt, expected):
    async def visit_all():
        return await asyncio.gather(*(visit(task_id, attempt=attempt) for task_id in IDS))

    sizes = []
    monkeypatch.setattr(batches, "insert", lambda rows: sizes.append(len(rows)))
    assert asyncio.run(visit_all()) == [Succeeded()] * 3
    assert sizes == expected


def test_a_bad_row_fails_only_its_own_task():
    async def visit_all():
        return await asyncio.gather(visit("a"), visit("b", seconds=-1), visit("c"))

    assert [type(outcome) for outcome in asyncio.run(visit_all())] == [Succeeded, Rejected, Succeeded]
    assert stored() == ["a", "c"]


@pytest.mark.parametrize(("is_flushing", "expected"), [(False, ["b"]), (True, ["a", "b"])])
def test_a_batch_outlives_the_task_that_began_it(monkeypatch, is_flushing, expected):
    began, go, insert = threading.Event(), threading.Event(), batches.insert

    def held_insert(rows):
        began.set()
        go.wait(LONG_S)
        insert(rows)

    async def cancel_first():
        first, second = visit("a"), visit("b")
        await (asyncio.to_thread(began.wait, LONG_S) if is_flushing else asyncio.sleep(0))
        first.cancel()
        await asyncio.wait([first])
        go.set()
        return await asyncio.wait_for(second, LONG_S)

    monkeypatch.setattr(batches, "insert", held_insert)
    assert asyncio.run(cancel_first()) == Succeeded()
    assert stored() == expected


@pytest.fixture
def flushing(daemon, client, tmp_path):
    """Starts a daemon, and waits until it is inserting each task's row. The file ``go`` lets it go on."""

    def start(*, is_committed=False, **keys):
        for task_id in IDS:
            client.enqueue(batches.record_visit.bind("/", 1), task_id=task_id, timeout="1h", retention="1h")
        source = HELD_INSERTS.format(folder=str(tmp_path), is_committed=is_committed)
        config = {"setup": "handlers:setup", "handlers": [batches.__name__], **keys}
        one = daemon(handlers=source, config=config).start()
        wait_until(lambda: all((tmp_path / task_id).exists() for task_id in IDS))
        return one

    return start


@pytest.mark.parametrize("is_committed", [pytest.param(False, marks=pytest.mark.slow), True])
def test_a_kill_during_a_flush_loses_and_doubles_no_row(flushing, inspector, tmp_path, is_committed):
    one = flushing(is_committed=is_committed)
    os.kill(*one.worker_pids(), signal.SIGKILL)
    wait_until(lambda: one.log_records("worker died"))
    (tmp_path / "go").touch()
    wait_until(lambda: inspector.queue_stats("default").completed == len(IDS))
    assert stored() == IDS


@pytest.mark.slow
def test_a_stop_waits_for_the_flush(flushing, inspector, tmp_path):
    one = flushing(shutdown_timeout=LONG_S)
    one.send(signal.SIGTERM)
    one.wait_notified("STOPPING=1")
    (tmp_path / "go").touch()
    assert one.wait() == 0
    assert inspector.queue_stats("default").completed == len(IDS)
    assert stored() == IDS


@pytest.mark.slow
def test_a_stop_that_cannot_wait_leaves_the_rows_to_the_next_start(flushing, inspector, tmp_path):
    one = flushing(shutdown_timeout=0, kill_grace="100ms")
    assert one.stop() == 0
    (tmp_path / "go").touch()
    one.start()
    wait_until(lambda: inspector.queue_stats("default").completed == len(IDS))
    assert stored() == IDS


@pytest.mark.slow
def test_a_cancellation_a_timeout_and_a_bad_row_archive_no_other_task(flushing, client, inspector, tmp_path):
    one = flushing()
    workers = one.worker_pids()
    client.cancel("a")
    client.enqueue(batches.record_visit.bind("/", 1), task_id="late", timeout="1s", max_retry=0)
    client.enqueue(batches.record_visit.bind("/", -1), task_id="bad", timeout="1h")
    client.enqueue(batches.record_visit.bind("/", 1), task_id="d", timeout="1h", retention="1h")
    wait_until(lambda: inspector.queue_stats("default").archived == 2)
    (tmp_path / "go").touch()
    wait_until(lambda: inspector.show_task("default", "bad").state is State.ARCHIVED)
    wait_until(lambda: inspector.queue_stats("default").completed == 3)
    assert set(stored()) - {"a", "late"} == {"b", "c", "d"}
    assert one.worker_pids() == workers
