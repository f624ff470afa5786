"""Which dead letters are decisions follows from what is stored of them and of their parents."""

import time

import pytest

from chronosd import Chain, Group, Task
from chronosd.broker.tasks import finish
from chronosd.broker.tasks.attempts import attempt_fields
from chronosd.broker.workflows.failed_members import report_failures
from chronosd.handlers.durable.steps import Steps
from chronosd.inspector import reasons
from chronosd.inspector.operations import read_newest_dead_letters
from chronosd.ipc.metrics import DEAD_LETTERS
from chronosd.supervisor.maintenance.counters import Totals
from chronosd.supervisor.maintenance.decision_counts import DecisionCounts
from tests.support.queues.sleepers import AttemptOutcome, fields_of, sleeper


@pytest.fixture
def parent(flow):
    """An active parent, whose child is a dead letter."""
    parent = AttemptOutcome(flow)
    parent.waits_for(1)
    flow.bury(*flow.fetch("children"), "children")
    return parent


def decision_of_child(inspector):
    (task,) = inspector.list_tasks("children", "archived").tasks
    assert inspector.find_task(task.id).decision == task.decision
    assert inspector.run_all("children", dry_run=True).left_out == (task.decision is not None)
    return task.decision


@pytest.mark.parametrize(
    "end", ["cancel_asleep", "cancel_running", "complete", "retain", "restart", "delete", "discard", "trim"]
)
def test_a_failed_child_is_left_out_once_no_parent_waits_for_it(parent, inspector, end):
    assert decision_of_child(inspector) is None
    getattr(parent, end)()
    assert decision_of_child(inspector) == "handled"


def test_the_child_of_an_archived_parent_is_rerun(flow, parent, inspector):
    flow.bury(parent.run)
    assert decision_of_child(inspector) is None


@pytest.mark.parametrize(
    ("end", "final", "named", "expected"),
    [
        ("archived", [0], 0, ["handled", "handled"]),  # it has compensated for a gather, and raised again
        ("retry", [0], 0, ["handled", "handled"]),
        ("archived", [0], 1, ["handled", None]),  # its fallback has failed too
        ("archived", [], 0, [None, None]),
        ("asleep", [0], 0, ["handled", None]),
    ],
)
def test_a_parent_that_fails_beside_a_final_failure_wants_only_the_child_that_it_names(
    flow, inspector, end, final, named, expected
):
    parent = AttemptOutcome(flow)
    ids = parent.waits_for(2)
    for run in flow.fetch("children", 2):
        flow.bury(run, "children")
    fields = attempt_fields(1, time.time(), 0.1, "worker", "failed", f"step 'x': task {ids[named]} failed")
    for i in final:
        failed = parent.waits.pop(f"child {i}")._replace(failed_id=ids[i], error="boom")
        fields[f"step:child {i}"] = failed.encode()
    if end == "archived":
        flow.run(finish.archive(parent.queue, [finish.Archived(parent.run.entry, parent.id, None, fields)]))
    else:
        fields |= fields_of(parent.waits) if end == "asleep" else {}
        retried = finish.Retried(parent.run.entry, parent.id, parent.message, 3600, fields)
        flow.run(finish.retry(parent.queue, [retried]))
    assert [inspector.find_task(task_id).decision for task_id in ids] == expected


def test_a_parent_that_compensates_for_a_step_and_raises_its_error_wants_no_child(flow, parent, inspector):
    def declined():
        raise ValueError("declined")

    def book(task):
        try:
            task.step("book", declined)
        finally:
            task.step("undo", str)

    steps = Steps({}, None)
    with pytest.raises(ValueError, match="declined") as raised:
        book(Task(parent.id, "parent", "default", None, stored=steps))
    fields = steps.ledger.errors.forget(raised.value)
    flow.run(finish.archive(parent.queue, [finish.Archived(parent.run.entry, parent.id, None, fields)]))
    assert decision_of_child(inspector) == "handled"


@pytest.mark.parametrize(("last_link", "expected"), [("succeed", None), ("bury", "handled"), ("", "handled")])
def test_a_tolerated_failure_is_left_out_if_the_parent_has_ended_before_its_child_has_finished(
    flow, inspector, last_link, expected
):
    parent = AttemptOutcome(flow)
    group = Group().add("member", queue="children").on_complete("sum", queue="last", allow_failures=True)
    parent.waits_for(1, Chain().then_group(group))
    (member,) = flow.fetch("children")
    flow.bury(member, "children")
    flow.runner.drive(report_failures(flow.queue("children")))
    if last_link:
        getattr(flow, last_link)(*flow.fetch("last"), name="last")
    assert inspector.find_task(member.task_id).decision is None
    parent.complete()
    assert inspector.find_task(member.task_id).decision == expected


def test_a_parent_whose_key_has_another_type_is_gone(flow, parent, inspector):
    flow.redis.set(parent.queue.task(parent.id), "foreign")
    assert decision_of_child(inspector) == "handled"


def test_reasons_with_children_are_read_anew(parent, inspector, monkeypatch):
    monkeypatch.setattr(reasons, "_CHILDREN_S", -1.0)
    before = read_newest_dead_letters(inspector, ["children"])
    parent.complete()
    after = read_newest_dead_letters(inspector, ["children"], previous=before)
    assert [one.decisions for one in after["children"].all] == [1]


def test_a_limit_counts_only_the_tasks_that_run(flow, inspector):
    for _ in range(5):
        flow.client.cancel(sleeper(flow))
    for _ in range(3):
        flow.client.enqueue("parent")
        flow.bury(*flow.fetch())
    moves = inspector.run_all("default", limit=2)
    assert (moves.moved, moves.left_out, inspector.queue_stats("default").archived) == (2, 5, 6)


def test_each_new_dead_letter_is_counted_once_when_its_parent_has_had_time(flow, parent):
    totals, queue, now = Totals(), flow.queue("children"), [time.time() - 3600]
    counts = DecisionCounts(totals, lambda: now[0])

    def counted(**options):
        flow.runner.drive(counts.count(queue, **options))
        values = totals.values(()).counters
        return [values[DEAD_LETTERS, ("children", decision)] for decision in ("none", "handled")]

    flow.redis.zadd(queue.archived, {"old": now[0] - 1} | {f"new {n}": now[0] + 1 + n for n in range(700)})
    assert counted(may_have_new=True) == [0, 0]
    parent.complete()
    now[0] += 7200
    assert [counted(may_have_new=False) for _ in range(3)] == [[500, 0], [700, 1], [700, 1]]
    assert counted(may_have_new=True) == [700, 1]
