"""The end of a parent cancels the children in its open waits, and no others."""

import pytest

from chronosd import Group, State
from chronosd.broker.admin.actions import run_task
from tests.support.queues.sleepers import AttemptOutcome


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
