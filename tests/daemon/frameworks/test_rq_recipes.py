"""The recipes for RQ on the page "other-queues", with real queries in SQLite."""

import os
import signal
import sqlite3
from contextlib import closing

import pytest

from chronosd import TaskFailed
from tests.support.manual.documents import blocks
from tests.support.waiting import LONG_S, wait_until

PROBES = """
import os, time

@rq_job
@at_most_once
def run_script(statements: list[str]) -> None:
    for sql in statements:
        run_query(sql)

@rq_job
def process_id():
    return os.getpid()

@handler(queue="queries", timeout=None, retention=500)
def seconds_left():
    return current_task().deadline_at - time.time()
"""
INSERT = "INSERT INTO orders VALUES (1)"
ENDLESS = """
    WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers)
    INSERT INTO orders SELECT n FROM numbers WHERE n < 0
"""
"""Never returns to Python, and holds the database's write lock meanwhile."""


@pytest.fixture
def app(project):
    """Not started yet. Its `kill_grace` is so long that only the recipe can stop a query."""
    app = project("other-queues", [*blocks("other-queues", "yaml", "RQ"), "kill_grace: 1h\n"])
    recipes = [
        *blocks("other-queues", "python", "RQ"),
        *blocks("celery-porting", "python", "Never run a job twice"),
    ]
    app.append("jobs.py", "\n".join([*recipes, PROBES]))
    return app


@pytest.fixture
def database(app):
    with closing(sqlite3.connect(app.daemon.directory / "app.db", timeout=0, isolation_level=None)) as db:
        db.execute("PRAGMA journal_mode = WAL")  # readers do not wait for the writer
        db.execute("CREATE TABLE orders (id)")
        yield db


def is_writing(database):
    try:
        database.executescript("BEGIN IMMEDIATE; ROLLBACK")
    except sqlite3.OperationalError:
        return True
    return False


def count_orders(database):
    return database.execute("SELECT count(*) FROM orders").fetchone()[0]


def enqueue(client, name, **args):
    return client.enqueue(f"jobs.{name}", args, queue="queries", retention="1h")


def test_each_job_has_a_process_of_its_own(app, client):
    app.daemon.start()
    tasks = [enqueue(client, "process_id") for _ in range(4)]
    assert len({client.result(task, timeout=LONG_S) for task in tasks}) == 4


def test_a_timeout_of_none_is_thirty_minutes(app, client):
    app.daemon.start()
    assert 1800 - LONG_S < client.result(enqueue(client, "seconds_left"), timeout=LONG_S) <= 1800


def test_a_cancelled_query_stops(app, database, client):
    app.daemon.start()
    assert client.result(enqueue(client, "run_query", sql="SELECT 7"), timeout=LONG_S) == [[7]]
    task = enqueue(client, "run_query", sql=ENDLESS)
    wait_until(lambda: is_writing(database))
    client.cancel(task.id, queue="queries")
    with pytest.raises(TaskFailed, match="cancelled"):
        client.result(task, timeout=LONG_S)
    assert not is_writing(database)
    assert "query stopped" in app.daemon.log_text()


def kill_the_workers(daemon):
    for pid in daemon.worker_pids():
        os.kill(pid, signal.SIGKILL)


def stop_and_start(daemon):
    assert daemon.stop() == 0
    daemon.start()


def kill_and_start(daemon):
    daemon.kill()
    daemon.start()


@pytest.mark.parametrize("interrupt", [kill_the_workers, stop_and_start, kill_and_start])
def test_a_job_with_a_marker_runs_again_only_on_request(app, database, client, interrupt):
    config = app.daemon.config_path
    config.write_text(config.read_text().replace("shutdown_timeout: 10m", "shutdown_timeout: 0"))
    app.daemon.start()
    task = enqueue(client, "run_script", statements=[INSERT, ENDLESS])
    wait_until(lambda: count_orders(database) == 1)
    interrupt(app.daemon)
    wait_until(lambda: client.status(task).done or count_orders(database) > 1)
    assert count_orders(database) == 1
    with pytest.raises(TaskFailed, match="an earlier attempt was interrupted"):
        client.result(task, timeout=LONG_S)

    assert app.daemon.run_command("task", "run", task.id, "--from-start", "--yes").returncode == 0
    wait_until(lambda: count_orders(database) == 2)
