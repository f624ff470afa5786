"""The marks that adapters store: of a start, and of a revocation."""

from chronosd.broker.admin import actions
from chronosd.broker.tasks import adapted, finish
from chronosd.broker.tasks.finish import Archived, Retried
from chronosd.task import State


def mark(bench, run, is_once=True):
    return bench.run(adapted.mark_started(bench.queue, run.task_id, run.entry, is_once=is_once))


def next_attempt(bench, run):
    assert bench.run(finish.retry(bench.queue, [Retried(run.entry, run.task_id, None, 0.0)])) == []
    bench.forward(State.RETRY)
    (later,) = bench.fetch()
    return later


def test_only_the_first_run_gets_the_mark_however_often_each_asks(bench):
    first = bench.take()
    assert [mark(bench, first), mark(bench, first)] == ["marked", "marked"]
    second = next_attempt(bench, first)
    assert [mark(bench, second), mark(bench, second), mark(bench, first)] == ["repeated", "repeated", "lost"]
    assert mark(bench, second, is_once=False) == "marked"


def test_a_run_whose_task_has_ended_stores_nothing(bench):
    run = bench.take()
    bench.done(run)
    assert (mark(bench, run), bench.hash()) == ("lost", {})


def test_a_rerun_starts_without_the_mark(bench):
    run = bench.take()
    mark(bench, run)
    assert bench.run(finish.archive(bench.queue, [Archived(run.entry, run.task_id, bench.stored())])) == []
    bench.runner.drive(actions.run_task(bench.queue, run.task_id))
    assert mark(bench, *bench.fetch()) == "marked"


def test_only_a_run_that_has_marked_its_start_counts_as_running(bench):
    def running():
        return [
            task.task_id
            for task in bench.runner.drive(adapted.find_running([bench.queue], {"id": ["a", "b"]}))
        ]

    run = bench.take()
    assert running() == []
    mark(bench, run)
    assert running() == ["a"]
    next_attempt(bench, run)
    assert running() == []
