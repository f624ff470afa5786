"""An adapter's task that is cancelled or deleted leaves a notice for its library."""

import orjson
import pytest

from chronosd.broker.admin import actions
from chronosd.broker.commands import BATCH
from chronosd.broker.server import backlog
from chronosd.broker.tasks import finish
from chronosd.broker.tasks.decide import Action, Death, PendingEntry, Policy, decide
from chronosd.broker.tasks.finish import Archived, Requeued, Retried
from chronosd.broker.tasks.next_work import next_work
from chronosd.broker.tasks.notices import NOTICE_KIND, enqueue_notices
from chronosd.config.schema import JanitorConfig
from chronosd.supervisor.maintenance.jobs import MaintenanceJobs
from chronosd.values.opaque import OPAQUE


def payload(args="()"):
    return orjson.dumps({"args": args, "kwargs": "{}", OPAQUE: "message"})


def notices(bench):
    """The payloads of the notices that a daemon enqueues now."""
    assert bench.run(enqueue_notices(bench.queue)) == 0
    found = bench.look()
    found.check()
    messages = [bench.stored(task_id) for task_id in found.waiting]
    return [message.payload for message in messages if message.kind == NOTICE_KIND]


@pytest.mark.parametrize("args", ["", "1", "12"])  # each offset in base64
@pytest.mark.parametrize("delay_ms", [0, 60_000])
@pytest.mark.parametrize("end", [actions.delete_task, actions.cancel_task])
def test_a_waiting_task_is_gone_at_once_and_reported_later(bench, end, delay_ms, args):
    bench.add("a", payload=payload(args), delay_ms=delay_ms)
    bench.runner.drive(end(bench.queue, "a"))
    assert (bench.look().hashes, bench.look().waiting) == ({}, [])
    assert 0 < bench.redis.ttl(bench.queue.unreported) <= 86400
    assert notices(bench) == [payload(args)]


def test_native_tasks_dead_letters_and_notices_leave_no_notice(bench, inspector):
    run = bench.take("dead", payload=payload())
    bench.run(finish.archive(bench.queue, [Archived(run.entry, "dead", bench.stored("dead"))]))
    bench.add("native", payload=orjson.dumps({"text": payload().decode()}))
    bench.add("notice", payload=payload(), kind=NOTICE_KIND)
    assert set(inspector.delete_tasks("q", ["dead", "native", "notice"]).values()) == {"deleted"}
    assert not bench.redis.exists(bench.queue.unreported)


@pytest.mark.parametrize("revoke", [False, True])
def test_a_purge_reports_only_on_request(bench, inspector, revoke):
    bench.add("a", payload=payload())
    assert inspector.purge("q", **({"revoke": True} if revoke else {})).moved == 1
    assert notices(bench) == [payload()] * revoke


def test_a_burst_waits_for_a_notice_that_is_not_enqueued_yet(bench):
    bench.add("a", payload=payload())
    bench.runner.drive(actions.delete_task(bench.queue, "a"))
    assert bench.run(backlog(bench.queue)) == 1


def after_a_death(bench, run):
    row = PendingEntry(run.entry, "a", run.msg, *[None] * 6, cancel=run.entry)
    move = decide(bench.queue, row, Action.CANCEL, Death("killed", "c1"), Policy(3, min)).move
    return finish.archive(bench.queue, [move])


@pytest.mark.parametrize(
    "end",
    [
        lambda bench, run: finish.requeue(bench.queue, [Requeued(run.entry, "a")]),
        lambda bench, run: finish.retry(bench.queue, [Retried(run.entry, "a", None, 9.0)]),
        after_a_death,
    ],
)
def test_a_cancelled_run_that_cannot_report_its_end_leaves_a_notice(bench, end):
    run = bench.take(payload=payload())
    bench.runner.drive(actions.cancel_task(bench.queue, "a"))
    bench.run(end(bench, run))
    assert bench.redis.zcard(bench.queue.archived) == 1
    assert notices(bench) == [payload()]


def test_a_daemon_wakes_for_notices_and_holds_them_back_while_the_queue_is_paused(bench, inspector):
    bench.group()
    for number in range(BATCH + 1):
        bench.add(str(number), payload=payload(str(number)))
    inspector.purge("q", revoke=True)
    assert bench.run(next_work([bench.queue], JanitorConfig()))[0].in_s == 0
    assert bench.forward().due_jobs == ("unreported",)

    def pending_after_passes(paused):
        jobs = MaintenanceJobs(lambda: None, stored=None, paused=lambda: paused)
        jobs.note(bench.queue, "unreported")
        for _ in range(2):
            bench.runner.drive(jobs.run_once())
        return bench.redis.xlen(bench.queue.stream)

    assert pending_after_passes(frozenset({"q"})) == 0
    assert pending_after_passes(frozenset()) == BATCH + 1
    assert bench.forward().due_jobs == ()


def test_a_full_server_takes_the_notice(fresh_bench):
    bench = fresh_bench
    bench.add("a", payload=payload())
    bench.run(enqueue_notices(bench.queue))
    bench.redis.config_set("maxmemory", 1)
    assert bench.runner.drive(actions.cancel_task(bench.queue, "a")).done.value == "removed"
    assert notices(bench) == [payload()]
