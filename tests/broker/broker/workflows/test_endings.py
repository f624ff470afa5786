"""The dead letters of failed clean-ups and of tasks that have compensated, and clean-ups in place."""

import asyncio
import time

import pytest

from chronosd import State
from chronosd.broker.keys import Field
from chronosd.broker.message import decode
from chronosd.broker.tasks import finish
from chronosd.broker.tasks.attempts import attempt_fields
from chronosd.broker.tasks.steps import ASLEEP_NOTE, CANCELLED_NOTE, FORGOTTEN, note_field
from chronosd.inspector.doctor.finding import Expected
from chronosd.inspector.doctor.tasks import check_tasks
from chronosd.ipc.shared_status import SharedStatus
from chronosd.web.console.attention import _of_letters
from chronosd.web.console.dead_letters import read_dead_letters
from chronosd.web.console.forms import Form
from chronosd.web.console.questions import question
from chronosd.web.console.sources import Sources
from tests.support.interfaces.views import console_spec
from tests.support.queues.sleepers import STEP, AttemptOutcome, sleeper, store

CLEANS_UP = {ASLEEP_NOTE: b'{"cleans_up":true,"at":[],"around":[]}\n'}
COMPENSATED = {note_field("compensated"): FORGOTTEN}


def fail(flow, run, error="503", fields=STEP, queue="default"):
    """Archives a run as a worker does after a failure."""
    message = decode(run.msg[0] if isinstance(run.msg, list) else run.msg)
    message.last_err = error
    noted = attempt_fields(1, time.time(), 0.1, "worker", "failed", error, "")
    archived = finish.Archived(run.entry, run.task_id, message, {**fields, **noted})
    flow.run(finish.archive(flow.queue(queue), [archived]))
    return run.task_id


def failed_clean_up(flow, error="503"):
    task_id = sleeper(flow, STEP | CLEANS_UP)
    flow.client.cancel(task_id)
    return fail(flow, flow.take(task_id), error)


def compensated(flow):
    return fail(flow, flow.take(flow.client.enqueue("saga").id), fields=STEP | COMPENSATED)


def fields(flow, task_id, *names):
    return flow.redis.hmget(flow.queue("default").task(task_id), *names)


@pytest.mark.parametrize("error", ["503", "cancelled"])
def test_a_failed_clean_up_is_a_failure_and_a_rerun_continues_it(flow, inspector, error):
    task_id = failed_clean_up(flow, error)
    (task,) = inspector.list_tasks("default", "archived").tasks
    assert (task.decision, task.error, task.last_err) == (None, "", error)
    assert inspector.run_all("default").moved == 1
    run = flow.take(task_id)
    assert fields(flow, task_id, Field.CANCEL, CANCELLED_NOTE) == [run.entry, b'{"at":[]}\n']


def test_a_failed_clean_up_can_run_from_its_start(flow, inspector):
    task_id = failed_clean_up(flow)
    inspector.run_task(task_id, from_start=True)
    assert fields(flow, task_id, Field.CANCEL, CANCELLED_NOTE, "step:charge") == [None] * 3


@pytest.mark.parametrize("end", [failed_clean_up, compensated])
def test_doctor_and_the_overview_report_the_dead_letter(flow, inspector, end):
    end(flow)
    of_doctor = flow.runner.drive(check_tasks(flow.queue("default"), Expected(), {}))
    of_overview, _ = _of_letters(read_dead_letters(inspector, None).groups, 0, ())
    for findings in (of_doctor, of_overview):
        assert [(finding.code, finding.count) for finding in findings] == [("new-dead-letters", 1)]


def test_only_a_rerun_by_its_id_continues_a_compensated_task_and_forgets_that(flow, inspector):
    task_id = compensated(flow)
    assert inspector.run_all("default").left_out == 1
    inspector.run_task(task_id)
    fail(flow, flow.take(task_id))
    assert inspector.find_task(task_id).decision is None


def test_a_compensated_child_counts_as_handled_once_its_parent_has_gone_on(flow, inspector):
    def decisions():
        return [task.decision for task in inspector.list_tasks("children", "archived").tasks]

    parent = AttemptOutcome(flow)
    parent.waits_for(1)
    fail(flow, *flow.fetch("children"), fields=STEP | COMPENSATED, queue="children")
    assert decisions() == ["compensated"]
    parent.complete()
    assert decisions() == ["handled"]


def test_the_console_asks_before_it_runs_a_compensated_task(flow, bench_url, namespace):
    def asked(*ids):
        chosen = [field for name in ids for field in (("task", name), ("seen", f"archived: {name}"))]
        form = Form((("do", "run"), ("queue", "default"), *chosen))
        return asyncio.run(question(Sources(SharedStatus(), console_spec(bench_url, namespace)), form))

    saga, other = compensated(flow), failed_clean_up(flow)
    assert (asked(other), asked("absent"), asked(other, "absent").warning) == (None, None, "")
    assert asked(saga).warning == asked(other, saga).warning != ""


def test_a_clean_up_in_place_cancels_earlier_children_and_does_not_expire(flow):
    parent = AttemptOutcome(flow)
    children = parent.waits_for(1)
    flow.redis.hset(parent.queue.task(parent.id), Field.EXPIRES_AT, 1)
    flow.client.cancel(parent.id)
    store(parent, CLEANS_UP | {CANCELLED_NOTE: FORGOTTEN})
    assert (parent.states_after_checks(children), parent.field(Field.EXPIRES_AT)) == ([None], None)
    assert flow.state(parent.id) is State.ACTIVE
