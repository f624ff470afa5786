"""Django's connections and transactions in a daemon."""

import pytest
import yaml

from tests.support.apps.django_project import manage, run_in_project, write_project
from tests.support.waiting import wait_until

SETTINGS = """
DEBUG = True
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes"]
DATABASES["default"] = dict(
    ENGINE="django.db.backends.postgresql", NAME="postgres", USER="shop", HOST={!r}, CONN_MAX_AGE={}
)
"""
SOLO = {"solo": {"queues": ["default"], "concurrency": 1}}
OTHERS = (
    "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid != pg_backend_pid()"
)


@pytest.fixture
def ask(postgresql):
    with postgresql.connect() as connection:
        connection.autocommit = True
        yield lambda sql: connection.execute(sql).fetchone()[0]


@pytest.fixture
def site(application, postgresql, ask):
    def start(max_age=0, **keys):
        app = application("orm", django="mysite.settings", **keys)
        file = app.daemon.config_path
        config = yaml.safe_load(file.read_text())
        del config["concurrency"]
        file.write_text(yaml.safe_dump(config))
        write_project(app.daemon.directory, {}, SETTINGS.format(postgresql.folder, max_age))
        if not ask("SELECT to_regclass('auth_user')"):
            assert manage(app.daemon, "-m", "django", "migrate").returncode == 0
        app.daemon.start()
        return app

    return start


@pytest.mark.slow
@pytest.mark.databases
def test_with_all_defaults_a_backlog_and_a_reload_fit_into_the_connections_of_postgresql(site, ask):
    app = site(workers=2)
    tasks = app.backlog(["hold"], 300)
    wait_until(lambda: len(app.notes("start")) >= 32)
    assert app.daemon.ask("reload", wait=True)["ok"]
    wait_until(lambda: len(app.notes("start")) >= 64)
    assert ask(OTHERS) == 64
    (app.daemon.directory / "released").touch()
    assert set(map(app.result, tasks)) == {0}
    assert app.daemon.stop() == 0


@pytest.mark.databases
def test_an_async_task_neither_closes_nor_blocks_the_connection_of_another(site, ask):
    app = site()
    ask("SELECT pg_advisory_lock(1)")
    iterating, waiting = app.enqueue("iterate"), app.enqueue("wait_for_lock")
    wait_until(lambda: app.notes("start") and ask("SELECT count(*) FROM pg_locks WHERE NOT granted"))
    app.call("backend_async")
    (app.daemon.directory / "released").touch()
    assert app.result(iterating) is True
    ask("SELECT pg_advisory_unlock(1)")
    app.result(waiting)
    wait_until(lambda: ask(OTHERS) == 0)


@pytest.mark.databases
def test_a_coroutine_that_outlives_its_task_does_not_use_the_connection_of_the_next(site, ask):
    app = site()
    ask("SELECT pg_advisory_lock(1)")
    app.call("leave_a_query")
    (app.daemon.directory / "released").touch()
    blocked = wait_until(lambda: ask("SELECT max(pid) FROM pg_locks WHERE NOT granted"))
    assert app.call("backend_async")[0] != blocked


@pytest.mark.databases
def test_a_persistent_connection_serves_the_next_task_with_an_empty_query_log(site):
    app = site(max_age=600)
    for kind in ("backend", "backend_async"):
        pid, _ = app.call(kind)
        assert [app.call(kind) for _ in range(2)] == [[pid, 1]] * 2


@pytest.mark.databases
def test_the_connection_of_an_interrupted_query_does_not_serve_the_next_task(site, ask):
    app = site(max_age=600, pools=SOLO, kill_grace="10m")
    ask("SELECT pg_advisory_lock(1)")
    waiting = app.enqueue("wait_for_lock_sync")
    blocked = wait_until(lambda: ask("SELECT max(pid) FROM pg_locks WHERE NOT granted"))
    app.client.cancel(waiting.id)
    assert app.call("backend")[0] != blocked


@pytest.mark.databases
@pytest.mark.parametrize("pools", [{}, SOLO], ids=["threads", "main thread"])
def test_the_connections_of_idle_threads_are_closed_after_their_maximum_age(site, ask, pools):
    app = site(max_age=1, pools=pools)
    for _ in range(2):
        assert all(map(app.result, app.backlog(["backend", "backend_async"], 10)))
        wait_until(lambda: ask(OTHERS) == 0)


TRANSACTIONS = """
from contextlib import ExitStack
from django.core.management import call_command
from django.db import transaction
from chronosd import Client, Inspector
from chronosd.contrib.django import enqueue_on_commit
from chronosd.contrib.django.models import OutboxTask

client, found = Client.from_config("chronos.yaml", timeout=60), {}
for alias in ("default", "orders"):
    call_command("migrate", database=alias, verbosity=0)

def within(blocks):
    if not blocks:
        return enqueue_on_commit(client, "kind").id
    with transaction.atomic(using=blocks[0].strip("!")):
        task_id = within(blocks[1:])
        transaction.set_rollback("!" in blocks[0], using=blocks[0].strip("!"))
    return task_id

for case in CASES:
    task_id = within(case.split())
    rows = [db for db in ("default", "orders") if OutboxTask.objects.using(db).filter(task_id=task_id)]
    stored = [one.id for one in Inspector.from_config("chronos.yaml").list_tasks("default", "pending").tasks]
    assert stored.count(task_id) == len(rows), case
    found[case] = " ".join(rows)
"""


def test_a_task_is_enqueued_if_and_only_if_every_open_transaction_commits(daemon):
    """Nested blocks, with ! for a rollback, and the database that gets the row."""
    expected = {
        "orders": "orders",
        "default orders": "default",
        "orders default": "orders",
    }
    rolled_back = ("orders!", "default orders!", "default! orders", "default orders default!")
    expected |= dict.fromkeys(rolled_back, "")
    one = daemon()
    more = 'DATABASES |= {"orders": {**DATABASES["default"], "NAME": BASE_DIR / "orders"}}'
    write_project(one.directory, {}, more)
    assert run_in_project(one, f"CASES = {list(expected)}{TRANSACTIONS}") == expected


TASKS = """
import asyncio
import logging

from django.tasks import task
from django.tasks.signals import task_finished

from tests.support.apps.ledger import Ledger

ledger = Ledger.of_environment()

def finished(task_result, **_):
    errors = [error.exception_class.__name__ for error in task_result.errors]
    ledger.write("finished", task_result.id, note=f"{task_result.status} {errors}")

class Collector(logging.Handler):
    def emit(self, record):
        ledger.write("record", "-", note=str(bool(record.exc_info)))

task_finished.connect(finished)
logging.getLogger().addHandler(Collector(logging.ERROR))

@task
async def slow():
    await asyncio.sleep(600)

@task(takes_context=True)
def own_options(context):
    task = context.task_result.task
    ledger.write("options", "-", note=f"{task.backend} {task.queue_name} {task.priority} {task.run_after:%Y}")
"""


def test_signals_context_and_log_of_djangos_tasks_are_those_of_the_call(daemon):
    one = daemon(
        django="mysite.settings", config={"handlers": {}}, queues=["default", "emails"], timeout="2s"
    )
    write_project(one.directory, {"tasks.py": TASKS}, 'DEBUG = True\nTASKS["other"] = TASKS["default"]')
    code = """
        from datetime import UTC, datetime
        from shop import tasks
        past = datetime(2020, 6, 1, tzinfo=UTC)
        tasks.own_options.using(backend="other", queue_name="emails", priority=7, run_after=past).enqueue()
        found = tasks.slow.enqueue().id
    """
    slow = run_in_project(one, code)
    one.start()
    wait_until(lambda: one.log_records("task archived") and len(one.ledger.entries("finished")) == 2)
    assert sorted((entry.what, entry.note) for entry in one.ledger.entries()) == [
        ("finished", "FAILED ['TimeoutError']"),
        ("finished", "SUCCESSFUL []"),
        ("options", "other emails 7 2020"),
        ("record", "True"),
    ]
    line = f"Task id={slow} path=shop.tasks.slow state=RUNNING"
    assert one.log_text().count(line) == len(one.log_records(line)) == 1


@pytest.mark.parametrize(("backend", "status"), [("Immediate", "SUCCESSFUL"), ("Dummy", "READY")])
def test_the_backends_for_tests_accept_max_retry(daemon, backend, status):
    one = daemon()
    tasks = "from django.tasks import task\n@task(max_retry=5)\ndef work(): pass"
    settings = f'TASKS["default"]["BACKEND"] = "chronosd.contrib.django.{backend}Backend"'
    write_project(one.directory, {"tasks.py": tasks}, settings)
    assert run_in_project(one, "from shop.tasks import work\nfound = work.enqueue().status") == status
