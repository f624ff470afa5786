"""Which dead letters are decisions follows from what is stored of them and of their parents."""

from __future__ import annotations

import time

import pytest

from chronosd.inspector import reasons
from chronosd.inspector.operations import read_newest_dead_letters
from chronosd.ipc.metrics import DEAD_LETTERS
from chronosd.supervisor.maintenance.counters import Totals
from chronosd.supervisor.maintenance.decision_counts import DecisionCounts
from tests.broker.workflows.test_cancelled_sleepers import sleeper
from tests.broker.workflows.test_orphans import AttemptOutcome


@pytest.fixture
def client_url(bench_url):
    return bench_url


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
