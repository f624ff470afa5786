"""The end of a parent cancels the children in its open waits, and no others."""

from __future__ import annotations

from dataclasses import replace

import pytest

from chronosd import Chain, Group, State
from chronosd.broker.admin.actions import delete_task, run_task
from chronosd.broker.keys import Field
from chronosd.broker.message import encode
from chronosd.broker.tasks import finish, sweep
from chronosd.broker.workflows.checks import schedule_check
from tests.broker.workflows.test_several_waits import Gatherer, fields_of

TWO_LINKS = Chain().then("child", queue="children").then("next", queue="children")


class AttemptOutcome(Gatherer):
    """A parent with a method for each way in which it ends or restarts."""

    def waits_for(self, count, child=TWO_LINKS):
        self.waits = self.children(count, child)
        self.flow.redis.hset(self.queue.task(self.id), Field.STEPS, 1)
        return [f"{wait.child}:0" for wait in self.waits.values()]

    def cancel_asleep(self):
        self.sleep_in(self.waits)
        self.flow.client.cancel(self.id)

    def cancel_pending(self):
        self.sleep_in(self.waits)
        self.flow.runner.drive(run_task(self.queue, self.id))
        self.flow.client.cancel(self.id)

    def cancel_before_sleep(self):
        self.flow.client.cancel(self.id)
        retried = finish.Retried(self.run.entry, self.id, self.message, 3600, fields_of(self.waits))
        self.flow.run(finish.retry(self.queue, [retried]))

    def cancel_running(self):
        self.flow.client.cancel(self.id)
        self.flow.bury(self.run)

    def delete(self):
        self.flow.runner.drive(delete_task(self.queue, self.id, force=True))

    def complete(self):
        self.flow.run(finish.complete(self.queue, [finish.Completed(self.run.entry, self.id, "")]))

    def retain(self):
        self.flow.succeed(self.run._replace(msg=encode(replace(self.message, retention=60), State.ACTIVE)))

    def restart(self):
        self.sleep_in(self.waits)
        self.flow.runner.drive(run_task(self.queue, self.id, from_start=True))

    def delete_dead_letter(self):
        self.flow.bury(self.run)
        self.delete()

    def discard(self):
        self.flow.run(finish.discard(self.queue, [finish.Discarded(self.run.entry, self.id, "", "boom")]))

    def expire_with_discard(self):
        message = replace(self.message, no_archive=True)
        retried = finish.Retried(self.run.entry, self.id, message, 3600, {Field.EXPIRES_AT: 1})
        self.flow.run(finish.retry(self.queue, [retried]))

    def trim(self):
        self.flow.bury(self.run)
        self.flow.run(sweep.trim(self.queue, State.ARCHIVED, -60, 0))

    def states_after_checks(self, ids):
        for wait in self.waits.values():
            self.flow.run(schedule_check(self.queue, wait.child, 0))
        self.state_after_checks()
        return [self.flow.state(task_id, "children") for task_id in ids]


@pytest.fixture
def parent(flow):
    return AttemptOutcome(flow)


@pytest.mark.parametrize(
    "end",
    [
        "cancel_asleep",
        "cancel_pending",
        "cancel_before_sleep",
        "cancel_running",
        "delete",
        "complete",
        "retain",
        "restart",
        "delete_dead_letter",
        "discard",
        "expire_with_discard",
        "trim",
    ],
)
def test_all_children_are_cancelled_at_once(flow, parent, end):
    ids = parent.waits_for(3)
    getattr(parent, end)()
    parent.state_after_checks()
    assert [flow.state(task_id, "children") for task_id in ids] == [None] * 3


def test_an_archived_parent_keeps_its_children(flow, parent):
    ids = parent.waits_for(2)
    flow.bury(parent.run)
    assert parent.states_after_checks(ids) == [State.PENDING] * 2


def test_dead_letters_of_a_child_whose_result_was_read_can_be_rerun(flow, parent):
    group = Group().add("a", queue="children").add("b", queue="children")
    parent.waits_for(1, group)
    runs = flow.fetch("children", 2)
    for run in runs:
        flow.bury(run, "children")
    parent.attempt(lambda task: task.run("child 0", group))
    parent.complete()
    flow.revive(runs[0].task_id, "children")
    assert parent.states_after_checks([runs[0].task_id]) == [State.PENDING]


def test_a_dead_letter_that_is_rerun_before_the_check_is_not_deleted(flow, parent):
    ids = parent.waits_for(1)
    flow.bury(flow.fetch("children")[0], "children")
    parent.delete()
    flow.runner.drive(run_task(flow.queue("children"), ids[0]))
    assert parent.states_after_checks(ids) == [State.PENDING]


def test_a_rerun_before_the_end_of_the_parent_does_not_protect_a_child(flow, parent):
    ids = parent.waits_for(1)
    flow.bury(flow.fetch("children")[0], "children")
    flow.runner.drive(run_task(flow.queue("children"), ids[0]))
    parent.delete()
    assert parent.states_after_checks(ids) == [None]
