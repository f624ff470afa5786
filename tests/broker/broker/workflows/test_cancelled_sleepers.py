"""Cancelling archives a waiting task that has steps, so that it can be seen and resumed."""

import asyncio
import json
import time

import pytest

from chronosd import AsyncClient, Chain, DuplicateTask, Group, State, TaskFailed, TaskIdConflict
from chronosd.broker.admin.on_dead_letter import publish
from chronosd.broker.keys import Field
from chronosd.broker.message import decode
from chronosd.broker.tasks import finish
from chronosd.broker.tasks.cancel import CANCELLED, Cancellation
from chronosd.broker.tasks.dead_letter import DeadLetters
from chronosd.broker.tasks.steps import ASLEEP_NOTE, Wait, sleep_until
from chronosd.broker.workflows.failed_members import report_failures
from chronosd.inspector.operations import cancellation_in_words
from tests.support.queues.sleepers import CHAIN, STEP, Gatherer, fields_of, put_to_sleep, sleeper


@pytest.mark.parametrize("how", ["client", "async client", "inspector"])
@pytest.mark.parametrize("state", ["asleep", "woken", "failed"])
def test_a_waiting_task_with_steps_is_archived_and_can_be_resumed(flow, inspector, how, state):
    async def cancel():
        async with AsyncClient.sharing(flow.client) as client:
            return await client.cancel(task_id)

    fields = STEP | fields_of({"a": Wait(), "b": Wait()})
    task_id = sleeper(flow, fields, "boom" if state == "failed" else "", unique="1h")
    if state == "woken":
        flow.client.signal(task_id, "b")
    if how == "inspector":
        found = inspector.cancel(task_id)
        assert (found.done, found.is_archived) == (Cancellation.REMOVED, True)
    else:
        done = flow.client.cancel(task_id) if how == "client" else asyncio.run(cancel())
        assert done is Cancellation.REMOVED

    task = inspector.find_task(task_id)
    assert ([*task.places], task.error, task.steps) == ([State.ARCHIVED], CANCELLED, {"charge": 7})
    assert not {Field.AWAITS, Field.AWAITS_ANY} & task.fields.keys()
    assert flow.redis.xlen(flow.queue("default").stream) == 0
    with pytest.raises(TaskFailed, match="failed: cancelled"):
        flow.client.result(task_id, timeout=0)
    assert flow.client.cancel(task_id) is Cancellation.ENDED
    inspector.delete_task(flow.client.enqueue("parent", unique="1h").id)  # the lock is released

    inspector.run_task(task_id)
    flow.take(task_id)
    task = inspector.find_task(task_id)
    assert (task.error, task.is_cancelled, task.steps) == ("", False, {"charge": 7})
    assert task.signals == ({"b": True} if state == "woken" else {})


@pytest.mark.parametrize("case", ["discard", "only progress", "delete"])
def test_other_tasks_are_deleted(flow, inspector, case):
    fields = {Field.STEPS: b"1", Field.PROGRESS: b'[1,2,"",1]'} if case == "only progress" else STEP
    task_id = sleeper(flow, fields, discard=case == "discard")
    if case == "delete":
        inspector.delete_task(task_id)
    else:
        found = inspector.cancel(task_id)
        assert (found.done, found.is_archived) == (Cancellation.REMOVED, False)
    assert flow.state(task_id) is None


def test_the_id_of_a_cancelled_task_starts_afresh(flow, inspector):
    flow.client.cancel(sleeper(flow, task_id="id"))
    flow.client.enqueue("parent", task_id="id")
    flow.take("id")
    assert inspector.find_task("id").steps == {}


@pytest.mark.parametrize("state", ["asleep", "in a later wait", "failed later"])
def test_only_the_present_sleep_is_reopened(flow, state):
    end_at = round(time.time() + 3600, 3)
    sleeps = {"step:present": sleep_until(end_at), "step:ended early": sleep_until(end_at + 600)}
    fields = STEP | sleeps | (fields_of({"go": Wait()}) if state == "in a later wait" else {})
    task_id = sleeper(flow, fields, "boom" if state == "failed later" else "")
    queue = flow.queue("default")
    flow.redis.zadd(queue.retry, {task_id: end_at + 0.5})
    flow.client.cancel(task_id)
    if state == "asleep":
        present = flow.redis.hget(queue.task(task_id), "step:present")
        assert Wait.of(present) == Wait(until=end_at, is_sleep=True)
        del sleeps["step:present"]
    assert flow.redis.hmget(queue.task(task_id), *sleeps) == [*sleeps.values()]


def test_a_resumed_parent_gets_the_finished_child_and_no_second_cancelled_child(flow, inspector):
    parent = Gatherer(flow)
    parent.sleep_in(parent.children(2))
    flow.succeed(flow.fetch("children")[0], b"7", "children")
    flow.client.cancel(parent.id)
    assert parent.state_after_checks() is State.ARCHIVED
    inspector.run_task(parent.id)
    flow.take(parent.id)
    assert parent.attempt(lambda task: task.run("child 0", CHAIN)) == 7
    assert parent.attempt(lambda task: task.run("child 1", CHAIN)).name == "child 1"  # it is refused
    assert parent.field(Field.CANCEL) == b"0-0"
    assert flow.fetch("children") == []


def test_a_sleeping_child_is_archived_with_its_parent(flow, inspector):
    parent = Gatherer(flow)
    parent.sleep_in(parent.children(2))
    children = [put_to_sleep(flow, name="children") for _ in range(2)]
    flow.client.cancel(parent.id)
    parent.state_after_checks()
    found = [inspector.find_task(child) for child in children]
    assert [(task.error, task.steps) for task in found] == [(CANCELLED, {"charge": 7})] * 2


def test_cancelling_a_sleeping_child_wakes_its_parent(flow):
    parent = Gatherer(flow)
    parent.sleep_in(parent.children(1))
    child = put_to_sleep(flow, name="children")
    assert parent.state_after_checks() is State.RETRY
    flow.client.cancel(child)
    assert parent.state_after_checks() is State.PENDING


@pytest.mark.parametrize("allow_failures", [False, True])
def test_a_group_treats_a_cancelled_sleeper_as_a_dead_letter(flow, inspector, allow_failures):
    root = flow.group(Group().add("a").on_complete("b", allow_failures=allow_failures))
    member = put_to_sleep(flow)
    flow.client.cancel(member)
    flow.runner.drive(report_failures(flow.queue("default")))
    if not allow_failures:
        assert [task.id for task in flow.client.workflow(root).blocked_by] == [member]
        inspector.run_task(member)
        run = flow.take(member)
        flow.succeed(run._replace(msg=run.msg[0]))  # the message, without the steps
    assert flow.state(f"{root}:cb") is State.PENDING


def test_a_cancelled_workflow_keeps_its_sleeping_tasks(flow):
    root = flow.group(Group().add("a").add("b").on_complete("c"))
    put_to_sleep(flow)
    assert flow.client.cancel_workflow(root) == 2
    workflow = flow.client.workflow(root)
    assert (workflow.state, workflow.tasks[0].error) == ("cancelled", CANCELLED)
    assert [task.state for task in workflow.tasks] == ["archived", "cancelled", "cancelled"]


@pytest.mark.parametrize("method", ["cancel", "cancel_workflow"])
def test_on_dead_letter_reports_the_cancellation_once(flow, method):
    letters = DeadLetters("alert", flow.queue("alerts"), also=(CANCELLED,))
    flow.run(publish(flow.namespace, ["default"], letters))
    flow.chain(Chain().then_group(Group().add("a")).then("b"))
    member = put_to_sleep(flow)
    getattr(flow.client, method)(member)
    reports = [json.loads(decode(run.msg).payload) for run in flow.fetch("alerts", 5)]
    assert [(report["id"], report["reason"]) for report in reports] == [(member, CANCELLED)]


def test_the_message_says_that_the_task_can_be_resumed():
    words = cancellation_in_words(Cancellation.REMOVED, 2, is_archived=True)
    assert words == "cancelled, and archived with their steps and output; run them again to resume"


CLEANS_UP = STEP | {ASLEEP_NOTE: b'{"cleans_up":true,"at":[],"around":[],"results":1}\n'}


def test_until_its_clean_up_ends_a_task_keeps_its_id_and_lock_and_can_be_deleted(flow, inspector):
    task_id = sleeper(flow, CLEANS_UP, task_id="id", unique="1h")
    assert [flow.client.cancel(task_id) for _ in range(2)] == [Cancellation.MARKED] * 2
    assert flow.client.status(task_id).cancel_requested
    assert flow.redis.xlen(flow.queue("default").stream) == 1
    with pytest.raises(TaskIdConflict):
        flow.client.enqueue("other", task_id="id")
    with pytest.raises(DuplicateTask):
        flow.client.enqueue("parent", unique="1h")
    inspector.delete_task(task_id)
    assert flow.state(task_id) is None


def test_a_forced_cancellation_ends_a_clean_up(flow):
    task_id = sleeper(flow, CLEANS_UP)
    flow.client.cancel(task_id)
    assert flow.client.cancel(task_id, force=True) is Cancellation.REMOVED
    assert flow.state(task_id) is State.ARCHIVED


@pytest.mark.parametrize("is_replaying", [False, True])
def test_a_clean_up_outlives_a_requeue_and_version_0_5_sees_a_cancelled_attempt(
    flow, inspector, is_replaying
):
    task_id, queue = sleeper(flow, CLEANS_UP), flow.queue("default")
    if is_replaying:
        inspector.run_task(task_id)
        run = flow.take(task_id)
    flow.client.cancel(task_id)
    if not is_replaying:
        run = flow.take(task_id)
    for _ in range(2):
        assert flow.redis.hget(queue.task(task_id), Field.CANCEL) == run.entry
        assert flow.run(finish.requeue(queue, [finish.Requeued(run.entry, task_id)])).cancelled == ()
        run = flow.take(task_id)
    flow.run(finish.archive(queue, [finish.Archived(run.entry, task_id, None)]))
    assert flow.redis.hget(queue.task(task_id), Field.CANCEL) == b"0-0"


@pytest.mark.parametrize("has_clean_up", [False, True])
def test_a_cancellation_just_before_the_sleep_is_that_of_a_sleeper(flow, has_clean_up):
    parent = Gatherer(flow)
    flow.client.cancel(parent.id)
    fields = CLEANS_UP if has_clean_up else STEP | {ASLEEP_NOTE: b'{"cleans_up":false}\n'}
    retried = finish.Retried(parent.run.entry, parent.id, parent.message, 3600, fields)
    flow.run(finish.retry(parent.queue, [retried]))
    assert flow.state(parent.id) is (State.PENDING if has_clean_up else State.ARCHIVED)
    assert (parent.field(Field.CANCEL) == b"0-0") is not has_clean_up


def test_a_task_that_version_0_5_has_archived_without_its_clean_up_is_a_decision(flow, inspector):
    task_id, queue = sleeper(flow, CLEANS_UP), flow.queue("default")
    flow.client.cancel(task_id)
    run = flow.take(task_id)
    flow.run(finish.archive(queue, [finish.Archived(run.entry, task_id, None)]))
    flow.redis.hset(queue.task(task_id), Field.CANCEL, run.entry)
    assert inspector.run_all("default").left_out == 1
