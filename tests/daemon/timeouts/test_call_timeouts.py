"""The timeout of a call replaces the timeout of its kind, for every attempt of that task and no other."""

import json
import sqlite3
from contextlib import closing
from datetime import timedelta

import pytest

from chronosd import Chain, Group, InvalidTask, State, TaskFailed
from chronosd.client.outbox.encoding import draft_of_row
from chronosd.client.outbox.table import DDL
from chronosd.contrib.outbox import Outbox
from tests.support.apps import limited_jobs as jobs
from tests.support.daemons.forms import FORMS, client_in_form
from tests.support.waiting import LONG_S, wait_until

CONFIG = {"handlers": [jobs.__name__], "workers": 1}


@pytest.fixture(params=FORMS)
def form(request):
    with client_in_form(request, CONFIG, jobs.FUNCTIONS) as client:
        yield client


with_a_server = pytest.mark.parametrize("form", ["daemon", "Worker"], indirect=True)
in_a_worker = pytest.mark.parametrize("form", ["Worker"], indirect=True)


def test_each_way_to_enqueue_sets_the_limit_of_its_own_task(form):
    def hours(task):
        return form.result(task, timeout=LONG_S)

    assert hours(form.enqueue(jobs.hours.using(timeout="5h").bind())) == 5
    assert hours(form.enqueue(jobs.hours.bind())) == 1
    assert hours(form.enqueue("limit:hours", timeout=timedelta(hours=4), retention="1h")) == 4
    many = form.enqueue_many([jobs.hours.using(timeout=7200).bind(), jobs.hours.bind()])
    assert [hours(task) for task in many] == [2, 1]
    chain = Chain().then(jobs.hours.bind(), timeout="6h").then(jobs.hours.bind())
    chain = form.enqueue_chain(chain.then(jobs.hours.using(timeout="7h").bind()))
    assert hours(chain) == 7
    assert [hours(f"{chain.id}:{index}") for index in range(2)] == [6, 1]
    group = Group().add(jobs.hours.bind(), timeout="2h").add(jobs.hours.bind())
    group = form.enqueue_group(group.on_complete(jobs.hours.bind(), timeout="8h"))
    assert hours(group) == 8
    assert [hours(f"{group.id}:m{index}") for index in range(2)] == [2, 1]
    assert hours(form.enqueue(jobs.parent.using(timeout="9h").bind())) == [3, 1, 9]


@in_a_worker
def test_the_limit_survives_retries_sleeps_and_a_rerun(form, inspector):
    task = form.enqueue(jobs.retried.using(timeout="5h").bind())
    assert form.result(task, timeout=LONG_S) == 5
    task = form.enqueue(jobs.retried.using(timeout="5h", max_retry=0).bind())
    wait_until(lambda: form.status(task).state is State.ARCHIVED)
    assert inspector.find_task(task.id).timeout_s == 5 * 3600
    inspector.run_task(task.id)
    wait_until(lambda: form.status(task).done)
    assert inspector.find_task(task.id).timeout_s == 5 * 3600


@pytest.mark.parametrize(("last", "expected"), [("3h", 3 * 3600), (None, None)])
def test_merged_calls_have_the_limit_of_the_last(client, inspector, last, expected):
    first = client.enqueue("a", debounce="1h", timeout="2h")
    assert client.enqueue("a", debounce="1h", timeout=last).id == first.id
    assert inspector.find_task(first.id).timeout_s == expected


@in_a_worker
def test_an_outbox_row_has_the_limit(form):
    with closing(sqlite3.connect(":memory:")) as database:
        outbox = Outbox(form)
        database.executescript(DDL["sqlite"])
        task = outbox.add(database, jobs.hours.bind(), timeout=timedelta(hours=5))
        database.commit()
        assert draft_of_row(task.row).new.flow.timeout_ms == 5 * 3600 * 1000  # as the relay reads it
        outbox.send([task])
    assert form.result(task, timeout=LONG_S) == 5


def test_schedules_and_the_command_set_the_limit(daemon, client, queue):
    source = """
from tests.support.apps.limited_jobs import _hours_left
from chronosd import handler

@handler("declared", timeout="1h", retention="1h")
def declared() -> int:
    return _hours_left()

declared.schedule("in-code", every="1s", timeout="3h")
"""
    schedules = {"in-file": {"kind": "limit:hours", "every": "1s", "timeout": "2h"}}
    config = {**CONFIG, "handlers": [jobs.__name__, "handlers"], "schedules": schedules}
    one = daemon(handlers=source, config=config).start()
    client.schedule("stored", jobs.hours.bind(), every="1s", timeout="4h")
    enqueued = one.run_command("enqueue", "limit:hours", "--timeout", "5h", "--retention", "1h", "--json")
    wait_until(lambda: {client.status(id_).result for id_ in queue.ids(State.COMPLETED)} == {2, 3, 4, 5})
    shown = one.run_command("task", "show", json.loads(enqueued.stdout)["id"]).stdout
    assert ["timeout", "5h"] in [line.split() for line in shown.splitlines()]


@with_a_server
def test_an_async_handler_is_cancelled_at_the_limit_of_its_call(form):
    with pytest.raises(TaskFailed, match="timed out after 50ms"):
        form.result(form.enqueue(jobs.sleep.using(timeout="50ms").bind()), timeout=LONG_S)


@pytest.mark.parametrize("concurrency", ["auto", 1], ids=["thread", "main thread"])
def test_a_query_is_stopped_while_a_call_with_a_longer_limit_finishes(daemon, client, tmp_path, concurrency):
    pools = {"queries": {"queues": ["default"], "workers": 2, "concurrency": concurrency}}
    handlers = [{"limit:query": {"import": f"{jobs.__name__}:query", "timeout": "100ms"}}]
    config = {"handlers": handlers, "pools": pools, "kill_grace": "100ms", "shutdown_timeout": "10m"}
    one = daemon(config=config).start()
    patient = client.enqueue(jobs.query.using(timeout="1h").bind(str(tmp_path / "go")))
    started_at = wait_until(lambda: client.status(patient).started_at)
    endless = client.enqueue(jobs.query.using(timeout="300ms").bind(""))
    wait_until(lambda: one.log_records("task stuck, worker drains"))
    assert client.status(patient).started_at == started_at
    (tmp_path / "go").touch()
    assert client.result(patient, timeout=LONG_S) == 42
    with pytest.raises(TaskFailed, match="timeout"):
        client.result(endless, timeout=LONG_S)


@pytest.mark.parametrize("value", [0, -1, False, True, "soon", float("inf"), "1000000d"])
def test_an_invalid_limit_is_rejected(client, value):
    with pytest.raises(InvalidTask, match=r"^timeout: "):
        client.enqueue("a", timeout=value)


@in_a_worker
@pytest.mark.parametrize("damaged", ["", "0", "-5", "soon", "1" + "0" * 30])
def test_a_damaged_limit_leaves_that_of_the_kind(form, redis, queue, inspector, damaged):
    task = form.enqueue(jobs.hours.using(delay="1h").bind())
    redis.hset(queue.keys.task(task.id), "timeout_ms", damaged)
    inspector.run_task(task.id)
    assert form.result(task, timeout=LONG_S) == 1
