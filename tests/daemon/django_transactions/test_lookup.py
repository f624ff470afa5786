"""Where ``status`` and other calls look for a task that waits for the relay."""

import socket
import sqlite3
from contextlib import closing

import pytest

from chronosd.client.outbox.table import DDL
from tests.daemon.django_transactions.test_calls import program as program
from tests.support.apps.django_outbox import python as python
from tests.support.apps.django_programs import on_both
from tests.support.apps.django_programs import postgresql as postgresql
from tests.support.apps.django_programs import run as run
from tests.support.apps.django_programs import vendor as vendor
from tests.support.daemons.daemon import ROOT
from tests.support.waiting import wait_until

UUID = "0b0c3f5e-7f0a-4c1d-9a52-3f1f4a8f2d10"

ENDED = f"""
from chronosd.contrib.django.transactions import outbox_databases

UUID, aclient, keys = {UUID!r}, default_async_client(), client.core.namespace.queue("default")

def archived(**options):
    task_id = ship.using(**options).enqueue("ended").id
    redis("HSET", keys.task(task_id), "state", int(State.ARCHIVED))
    return task_id

def assert_awaits_the_relay(task_id):
    for status in (client.status, async_to_sync(aclient.status)):
        assert (status(task_id).state, status(task_id).done) == (State.PENDING, False)
    for call in (client.result, client.progress, async_to_sync(aclient.result)):
        with raises(BrokerUnavailable, "in the outbox"):
            call(task_id)
    with raises(BrokerUnavailable, "in the outbox"):
        list(client.stream(task_id))
"""


@pytest.mark.parametrize("options", ["", "delay='1h'", "unique='1h'"])
def test_the_retry_of_a_job_whose_uuid_is_its_id_is_pending_while_it_awaits_the_relay(program, options):
    program(f"""{ENDED}
archived(task_id=UUID, {options})
with connect(Client(DOWN, namespace=sys.argv[2])), atomic():
    ship.using(task_id=UUID).enqueue("retry")
assert_awaits_the_relay(UUID)
""")


@pytest.mark.parametrize("transaction", [None, "default"])
def test_a_retry_may_take_an_id_that_is_not_stored_as_chosen(program, transaction):
    program(f"""{ENDED}
task_id = archived()
with crashing():
    ship.using(task_id=task_id, transaction={transaction!r}).enqueue("retry")
assert_awaits_the_relay(task_id)
""")


def test_an_ended_task_with_a_generated_id_needs_no_database(program):
    program(f"""{ENDED}
task_id = archived()
with CaptureQueriesContext(connection) as queries:
    for status in (client.status, async_to_sync(aclient.status)):
        assert status(task_id).state is State.ARCHIVED
    for result in (client.result, async_to_sync(aclient.result)):
        with raises(TaskFailed, ""):
            result(task_id)
assert not queries.captured_queries
""")


def test_a_retry_that_the_relay_sends_during_the_search_is_pending(program):
    program(f"""{ENDED}
archived(task_id=UUID)
with crashing():
    ship.using(task_id=UUID).enqueue("retry")

def relay_first(execute, *args):
    relay()
    return execute(*args)

with connection.execute_wrapper(relay_first):
    assert client.status(UUID).state is State.PENDING
""")


@pytest.mark.parametrize("task_id", [UUID, None])
def test_a_recording_client_prefers_the_uncommitted_retry_to_the_ended_task(program, task_id):
    program(f"""
        from chronosd.testing import RecordingClient

        connect(RecordingClient(inline=True))
        first = ship.using(task_id={task_id!r}, retention="1h").enqueue("first")
        assert first.status().done
        with atomic():
            retry = ship.using(task_id=first.id).enqueue("retry")
            assert async_to_sync(retry.astatus)().state is State.PENDING
    """)


def test_the_data_of_format_16_is_written_and_read(program):
    text = f"""{ENDED}
assert redis("HGET", f"{{sys.argv[2]}}:{{{{default}}}}:t:{{archived(task_id=UUID)}}", "chosen_id") == b"1"
task_id = archived()
assert redis("HGET", keys.task(task_id), "chosen_id") is None
with connect(Client(DOWN, namespace=sys.argv[2])), atomic("archive"):
    ship.using(task_id=task_id, transaction="archive").enqueue("retry")
outbox_databases._with_table.clear()  # this process has never enqueued
redis("HSET", keys.task(task_id), b"chosen_id", b"1")
assert client.status(task_id).state is State.ARCHIVED
redis("SADD", sys.argv[2] + ":outboxes", b"archive", b"of another project")
assert_awaits_the_relay(task_id)
"""
    program(text, outboxes="default archive")


@pytest.mark.databases
def test_a_database_that_does_not_answer_is_not_asked(program):
    text = """
        DATABASES = connections.settings
        DATABASES["reporting"] = DATABASES["default"] | {reporting!r}
        with connect(Client(DOWN, namespace=sys.argv[2])), atomic("archive"):
            unsent = ship.using(transaction="archive").enqueue("a").id
        assert client.status(unsent).state is State.PENDING
        assert async_to_sync(default_async_client().status)("absent").state is None
        for call in (client.result, client.cancel):
            with raises(TaskNotFound, ""):
                call("absent")
    """
    with socket.create_server(("127.0.0.1", 0)) as silent:
        host, port = silent.getsockname()
        reporting = {"ENGINE": "django.db.backends.postgresql", "NAME": "shop", "HOST": host, "PORT": port}
        reporting["OPTIONS"] = {"connect_timeout": 2}
        program(text.format(reporting=reporting), outboxes="default archive")
        silent.setblocking(False)
        with pytest.raises(BlockingIOError):
            silent.accept()[0].close()


@on_both
def test_a_published_database_without_the_table_keeps_its_transaction(program):
    """The alias may be another project's. On PostgreSQL, a failed query would undo the transaction."""
    text = """
        redis("SADD", sys.argv[2] + ":outboxes", "archive")
        with atomic("archive"):
            sql("CREATE TEMPORARY TABLE orders AS SELECT 1", "archive")
            assert client.status("absent").state is None
            with CaptureQueriesContext(connections["archive"]) as queries:
                assert client.status("absent").state is None
        assert sql("SELECT * FROM orders", "archive") == [(1,)]
        assert not queries.captured_queries
    """
    program(text, settings='DATABASES["archive"] = {**DATABASES["default"]}', outboxes="")


def test_a_daemon_publishes_which_further_databases_it_relays(python, daemon, redis, namespace, tmp_path):
    with (tmp_path / "settings.py").open("a") as file:
        print('DATABASES["reporting"] = DATABASES["default"] | {"NAME": BASE / "reporting.db"}', file=file)
    for alias in ("default", "archive"):
        with closing(sqlite3.connect(tmp_path / f"{alias}.db")) as connection:
            connection.execute(DDL["sqlite"])
    key = f"{namespace}:outboxes"
    redis.sadd(key, "reporting")  # another project's database of that name has the table
    daemon(
        env={"DJANGO_SETTINGS_MODULE": "settings"},
        pythonpath=[str(tmp_path), str(ROOT)],
        setup="chronosd.contrib.django:setup",
        django="settings",
        outbox={"every": "200ms"},
    ).start()
    wait_until(lambda: redis.sismember(key, "archive"))
    redis.srem(key, "archive")
    wait_until(lambda: redis.sismember(key, "archive"))  # a whole pass has ended
    assert redis.smembers(key) == {b"archive", b"reporting"}
    redis.delete(key)  # as by a restart
    wait_until(lambda: redis.smembers(key) == {b"archive"})
