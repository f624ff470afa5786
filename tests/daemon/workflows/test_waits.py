"""``task.run`` and ``task.wait_for``: the same scenarios in a daemon, a `Worker` and the inline client."""

import asyncio
import json
from uuid import uuid4

import pytest

from chronosd import (
    AsyncClient,
    Inspector,
    InvalidTask,
    PayloadTooLarge,
    SignalTooLate,
    State,
    TaskFailed,
    TaskNotFound,
    Worker,
)
from chronosd.testing import RecordingClient
from tests.support.apps import waiting_jobs as jobs
from tests.support.daemons.forms import FORMS, client_in_form
from tests.support.waiting import LONG_S, wait_until

QUEUES = {"default": {}, "ordered": {"per_key": {"ordered": True}}}
CONFIG = {"handlers": [jobs.__name__], "queues": QUEUES, "workers": 1, "concurrency": 1}
"""With one slot, a parent that held it would block its child."""


@pytest.fixture(params=FORMS)
def form(request):
    with client_in_form(request, CONFIG, jobs.FUNCTIONS) as client:
        yield client


with_a_server = pytest.mark.parametrize("form", ["Worker"], indirect=True)


def result(client, call, **options):
    return client.result(client.enqueue(call, **options))


def error_of(client, call, **options):
    with pytest.raises(TaskFailed) as raised:
        result(client, call, **options)
    return raised.value.error


def asleep(client, kind):
    """The id of the one task of this kind, once it sleeps."""

    def found():
        is_inline = isinstance(client, RecordingClient)
        tasks = (
            client.enqueued if is_inline else Inspector.sharing(client).list_tasks("default", "retry").tasks
        )
        return [t.id for t in tasks if t.kind == kind and client.status(t.id).state is State.RETRY]

    (task_id,) = wait_until(found)
    return task_id


def nested(kind, args, **options):
    return jobs.call.bind("wait:call", {"kind": kind, "args": args, "options": options})


def test_a_parent_gets_the_result_or_the_error_of_its_child(form):
    for total in (jobs.total, jobs.async_total):
        for numbers, expected in (
            ([1, 2], 3),
            ([], 0),
            ([1] * 30, 30),
            ([-1, 2], "ValueError: no such pagex"),
        ):
            assert result(form, total.bind(numbers), task_id="reused") == expected
    assert result(form, jobs.gather.bind()) == ["x", "xx", "xxx"]
    assert result(form, nested("wait:header", {}), headers={"tenant": "zoë"}) == "zoë"
    for discard in (False, True):
        error = error_of(
            form, nested("wait:fetch", {"number": -1}, max_retry=0, discard=discard), max_retry=9
        )
        assert error.startswith("step 'call': task ")
        assert error.endswith("failed: ValueError: no such page")


def test_a_mistake_gets_a_clear_error(form):
    for what, expected in {
        "no await": "step 'fetch' was never awaited",
        "no bind": "expected function.bind(...)",
        "wrong type": "the result of step 'fetch'",
        "unique": "pass unique=False",
    }.items():
        assert expected in error_of(form, jobs.mistake.bind(what))
    place = {"queue": "ordered", "key": "k"}
    assert "ordered key 'k'" in error_of(form, nested("wait:text", {"length": 1}, **place), **place)
    assert result(form, nested("wait:text", {"length": 1}, key="k"), key="k") == "x"


def test_a_signal_counts_once_before_or_during_the_wait(form):
    async def send(task):
        async with AsyncClient.sharing(form) as client:
            return await client.signal(task, "first", jobs.Page(7))

    for approve in (jobs.approve, jobs.async_approve):
        task = form.enqueue(approve.bind())
        asleep(form, task.kind)
        assert [form.signal(task.id, "second", value) for value in (False, "later")] == [True, False]
        assert form.status(task).state is State.RETRY
        assert asyncio.run(send(task))
        assert form.result(task) == [7, False, ["first", "second"]]


def test_a_signal_that_cannot_arrive_is_an_error(form):
    task = form.enqueue(jobs.approve.bind("0s"))
    asleep(form, task.kind)
    for arguments, error, text in [
        ((task, "first"), SignalTooLate, "has timed out"),
        ((task, "second", None), InvalidTask, "must not be None"),
        ((task, "second", "x" * 66_000), PayloadTooLarge, "larger than 64 KiB"),
        ((task, ""), InvalidTask, "signal: the name"),
        ((uuid4(), "second"), TaskNotFound, "it may have finished"),
    ]:
        with pytest.raises(error, match=text):
            form.signal(*arguments)
    form.signal(task, "second")
    assert form.result(task)[:2] == [None, True]
    with pytest.raises(SignalTooLate, match="is completed"):
        form.signal(task, "third")


def test_a_grandchild_wakes_its_ancestors_and_cancellations_go_both_ways(form):
    call = nested("wait:approve", {"limit": "0s"})
    parent = form.enqueue(call)
    form.signal(asleep(form, "wait:approve"), "second", 2)
    assert form.result(parent)[1] == 2

    for cancel in (form.cancel, form.cancel_workflow):
        parent = form.enqueue(call)
        cancel(asleep(form, "wait:approve"))
        with pytest.raises(TaskFailed, match="failed: cancelled"):
            form.result(parent)

    parent = form.enqueue(call)
    grandchild = asleep(form, "wait:approve")
    assert form.workflow(form.workflow(grandchild).parent_id).parent_id == parent.id
    form.cancel(parent)
    wait_until(lambda: form.status(grandchild).error == "cancelled")


@with_a_server
def test_a_wait_times_out_and_a_restart_forgets_signals(form, inspector):
    task = form.enqueue(jobs.approve.bind("300ms"))
    for value in (1, 2):
        assert form.signal(task, "second", value)
        assert form.result(task)[:2] == [None, value]
        inspector.run_task(task.id)


@with_a_server
def test_rerunning_both_dead_letters_continues_the_same_child(form, inspector, tmp_path):
    file = tmp_path / "late"
    parent = form.enqueue(jobs.call.bind("wait:read", {"path": str(file)}, {"max_retry": 0}))
    with pytest.raises(TaskFailed, match="FileNotFoundError"):
        form.result(parent)
    file.write_text("first")
    (child,) = {task.id for task in inspector.list_tasks("default", "archived").tasks} - {parent.id}
    inspector.run_task(child)
    assert form.result(child[:36]) == "first"
    assert inspector.queue_stats("default").completed == 0, "a child displaces no other result"
    file.write_text("second")
    for expected in ("first", "second"):  # a completed task starts afresh
        inspector.run_task(parent.id)
        assert form.result(parent) == expected


def test_the_signals_of_a_task_are_limited(client):
    task = client.enqueue(jobs.approve.bind())
    for number in range(16):
        client.signal(task, str(number), "x" * 65_000)
    with pytest.raises(PayloadTooLarge, match="would exceed 1 MiB"):
        client.signal(task, "last", "x" * 65_000)


@pytest.mark.parametrize("how", ["burst", "wait_idle"])
def test_a_parent_counts_as_work_until_it_is_woken(daemon, client, redis_url, namespace, how):
    task = client.enqueue(nested("wait:text", {"length": 1}))
    if how == "burst":
        assert daemon(config=CONFIG, forward_interval="1s").run_command("run", "--burst").returncode == 0
    else:
        with Worker(jobs.FUNCTIONS, redis=redis_url, namespace=namespace, forward_interval="1s") as worker:
            worker.wait_idle(LONG_S, delayed=False)
    assert client.result(task, timeout=0) == "x"


def test_an_operator_sees_what_a_task_waits_for_and_sends_the_signal(daemon, client, inspector):
    running = daemon(config=CONFIG).start()
    parent = client.enqueue(jobs.call.bind("wait:approve", {}))
    child = asleep(client, "wait:approve")

    def said(*words, code=0):
        done = running.run_command(*words)
        assert done.returncode == code, done.stderr
        return done.stdout + done.stderr

    assert asleep(client, "wait:call") == parent.id
    shown = json.loads(said("task", "show", parent.id, "--json"))
    assert (shown["steps"], shown["waiting"][0]["workflow_id"]) == ({}, child[:36])
    assert "subtask 'call' (wait:approve): 0 of 1 task succeeded" in shown["waiting"][0]["text"]
    wait_until(
        lambda: {line["awaits"] for line in running.log_records("task waits")} == {child[:36], "signal:first"}
    )
    assert parent.id in said("workflow", "show", child)
    assert f"task signal {child} first" in said("task", "show", child)
    assert "waiting for another signal: first" in said("task", "signal", child, "second", "true")
    assert "already has the signal" in said("task", "signal", child, "second", "2", code=1)
    assert "not valid JSON" in said("task", "signal", child, "first", "yes", code=2)
    said("task", "signal", child, "first", '{"number": 3}')
    assert client.result(parent)[:2] == [3, True]
    assert "has finished" in said("task", "signal", parent.id, "late", "true", code=1)
    assert [(action.action, action.detail) for action in inspector.actions()][:1] == [
        ("task signal", "first")
    ]


@with_a_server
@pytest.mark.parametrize("is_deadlock", [True, False])
def test_doctor_reports_parents_that_block_each_other(form, inspector, is_deadlock):
    def codes():
        return {finding.code: finding for finding in inspector.examine().findings}

    gate = form.enqueue(jobs.approve.bind(), queue="ordered", key="c")
    calls = [
        nested("wait:text", {"length": 1}, queue="ordered", key=needed)
        for needed in ("b", "a" if is_deadlock else "c")
    ]
    parents = form.enqueue_many(
        [
            (call.kind.name, dict(call.args), {"queue": "ordered", "key": key, "retention": 600})
            for call, key in zip(calls, "ab", strict=True)
        ]
    )
    wait_until(
        lambda: (
            sum(
                key.pending and key.blocked_by_state == "retry"
                for key in inspector.queue_keys("ordered").keys
            )
            == 2
        )
    )
    finding = wait_until(lambda: codes().get("deadlock" if is_deadlock else "key-blocked"))
    assert ("deadlock" in codes()) == is_deadlock
    form.cancel(finding.task_id if is_deadlock else gate)
    other = next(task for task in parents if task.id != finding.task_id)
    assert form.result(other) == "x"
