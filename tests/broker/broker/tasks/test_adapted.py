"""The marks that adapters store: of a start, and of a revocation."""

import pytest

from chronosd.broker.admin import actions
from chronosd.broker.tasks import adapted, finish
from chronosd.broker.tasks.adapted import Mark, Stop, StoppedTask
from chronosd.broker.tasks.finish import Archived, Retried
from chronosd.task import State
from tests.support.waiting import LONG_S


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


def claim_end(bench, run):
    return bench.run(adapted.claim_end(bench.queue, run.task_id, run.entry))


def test_after_a_lost_lease_the_first_report_counts(bench):
    ended = bench.take("ended")
    mark(bench, ended)
    assert claim_end(bench, ended)
    later = next_attempt(bench, ended)
    assert [claim_end(bench, ended), claim_end(bench, ended), mark(bench, later)] == [True, True, "ended"]

    lost = bench.take("lost")
    mark(bench, lost)
    assert [mark(bench, next_attempt(bench, lost)), claim_end(bench, lost)] == ["repeated", False]


def test_a_loss_that_an_older_daemon_has_archived_counts_as_reported(bench):
    run = bench.take()
    mark(bench, run)
    later = next_attempt(bench, run)
    assert bench.run(finish.archive(bench.queue, [Archived(later.entry, "a", bench.stored())])) == []
    assert not claim_end(bench, run)


def pass_to_reporter(bench, run, stop, reporter="reporter", consumer="c1", detail=""):
    task = StoppedTask(bench.queue.name, run.entry.decode(), consumer, 1.0, stop, detail, "the stack")
    return bench.run(adapted.pass_to_reporter(bench.queue, task, reporter))


def test_a_stopped_task_goes_to_its_reporter_with_the_same_entry(bench):
    run = bench.take()
    mark(bench, run)
    assert [pass_to_reporter(bench, run, Stop.TERMINATED), pass_to_reporter(bench, run, Stop.TERMINATED)] == [
        "a",
        "a",
    ]
    assert bench.look().owned == {run.entry.decode(): ("a", "reporter")}
    assert mark(bench, run, is_once=False) == "terminated"


def test_only_a_begun_task_of_the_exited_worker_is_handed_over(bench):
    run = bench.take()
    assert pass_to_reporter(bench, run, Stop.TIMED_OUT) == ""
    mark(bench, run)
    before = bench.look()
    assert pass_to_reporter(bench, run, Stop.TIMED_OUT, consumer="another") == ""
    assert bench.look() == before


@pytest.mark.parametrize(
    ("stop", "is_once", "expected"),
    [
        (Stop.CUT_OFF, False, "marked"),
        (Stop.CUT_OFF, True, "cut_off"),
        (Stop.TIMED_OUT, False, "timed_out"),
        (Stop.DIED, False, "redelivered"),
        (Stop.DIED, True, "repeated"),
    ],
)
def test_without_a_reporter_the_next_attempt_learns_of_the_stop(bench, stop, is_once, expected):
    run = bench.take()
    mark(bench, run, is_once)
    assert pass_to_reporter(bench, run, stop, reporter="") == "a"
    assert mark(bench, next_attempt(bench, run), is_once) == expected


def test_each_reply_of_the_script_has_a_type(bench):
    def start(run, is_once=True):
        command = adapted.mark_started(bench.queue, run.task_id, run.entry, is_once=is_once)
        return bench.runner.drive(adapted.start(command, bench.queue.namespace.revoked("a"), LONG_S, None))

    first = bench.take()
    assert start(first).mark is Mark.MARKED
    pass_to_reporter(bench, first, Stop.DIED, reporter="")
    second = next_attempt(bench, first)
    assert start(first).mark is Mark.NOT_OWNED
    assert start(second, is_once=False).mark is Mark.MARKED_AFTER_DEATH
    assert start(next_attempt(bench, second)).mark is Mark.ALREADY_STARTED

    ended = bench.take("ended")
    start(ended)
    later = next_attempt(bench, ended)
    claim_end(bench, ended)
    assert start(later).mark is Mark.ALREADY_ENDED

    exited = bench.take("exited")
    start(exited)
    pass_to_reporter(bench, exited, Stop.EXITED, detail="SystemExit: 3")
    stop, detail, *_ = start(exited)
    assert stop is Stop.EXITED
    assert detail == "SystemExit: 3"
