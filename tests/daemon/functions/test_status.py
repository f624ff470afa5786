"""A status shows the start of the running attempt, a requested cancellation and the data of a report."""

import json
import time

import pytest

from chronosd import Chain, State
from chronosd.testing import RecordingClient, make_task
from tests.support.apps import limited_jobs as jobs
from tests.support.daemons.forms import FORMS, client_in_form
from tests.support.waiting import LONG_S, wait_until


@pytest.fixture(params=FORMS)
def form(request):
    with client_in_form(request, {"handlers": [jobs.__name__], "workers": 1}, jobs.FUNCTIONS) as client:
        yield client


def test_a_running_task_has_a_start_and_shows_its_cancellation(form):
    enqueued_at = time.time()
    task = form.enqueue(jobs.own_status.bind())
    before, after = form.result(task, timeout=LONG_S)
    assert enqueued_at - 0.001 <= before["started_at"] == after["started_at"] <= time.time()
    assert [(seen["state"], seen["cancel_requested"]) for seen in (before, after)] == [
        ("active", False),
        ("active", True),
    ]
    status = form.status(task)
    assert (status.state, status.started_at, status.cancel_requested) == (State.COMPLETED, None, True)


def test_a_report_carries_its_data(form):
    task = form.enqueue(jobs.report.bind(3))
    form.result(task, timeout=LONG_S)
    status, data = form.status(task), {"day": "2027-01-02", "text": "xxx"}
    assert (status.progress.done, status.progress.text, status.progress.data) == (1, "rows", data)
    assert json.loads(json.dumps(status.to_json()))["progress"]["data"] == data
    assert not status.cancel_requested


@pytest.mark.parametrize("form", ["Worker"], indirect=True)
def test_a_task_that_a_cancellation_has_archived_says_so(form):
    task = form.enqueue(jobs.sleep.bind())
    wait_until(lambda: form.status(task).started_at)
    form.cancel(task)
    wait_until(lambda: form.status(task).state is State.ARCHIVED)
    assert (form.status(task).started_at, form.status(task).cancel_requested) == (None, True)


def test_a_report_with_too_much_data_arrives_without_it(form):
    task = form.enqueue(jobs.report.bind(9000))
    form.result(task, timeout=LONG_S)
    progress = form.status(task).progress
    assert (progress.done, progress.text, progress.data) == (1, "rows", None)


@pytest.mark.parametrize("is_recording", [False, True])
def test_a_cancelled_workflow_says_so(client, is_recording):
    client = RecordingClient() if is_recording else client
    chain = client.enqueue_chain(Chain().then("a").then("b"))
    assert not client.status(chain).cancel_requested
    client.cancel_workflow(chain)
    assert client.status(chain).cancel_requested


def test_data_that_is_no_json_is_reported(caplog):
    make_task({}).progress(data={"file": object()})
    assert "the data is left out" in caplog.text


def test_the_fields_of_an_earlier_attempt_do_not_count(client, redis, queue):
    task = client.enqueue("a")
    earlier = {"run": "1-0", "started_at": 1000, "cancel": "1-0"}
    redis.hset(queue.keys.task(task.id), mapping={"state": State.ACTIVE.value, "sid": "2-0", **earlier})
    status = client.status(task)
    assert (status.state, status.started_at, status.cancel_requested) == (State.ACTIVE, None, False)
