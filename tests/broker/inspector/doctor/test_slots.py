"""`doctor` names a kind that holds most of the slots, and advises no more slots while it times out."""

import time
from dataclasses import replace

import pytest

from chronosd.broker import server
from chronosd.broker.admin.daemons import Daemon, DaemonKind, publish_daemon
from chronosd.broker.key_limits import KeyLimit, KeyLimits
from chronosd.broker.tasks.index import store_key_limits
from chronosd.config.schema import Config
from chronosd.inspector.doctor.finding import Expected

TIMEOUT = "ReadTimeout: api.example.com did not answer"
TIMED_OUT = {"retried": 1, "last_err": TIMEOUT}
ADVICE = 'add `per_kind: {"mail:send": {max_in_flight: 4}}` to queue q, then: chronosd reload'


def enqueue(bench, count, waited_s, **changes):
    """Adds tasks whose entries are as old as if they had been waiting."""
    bench.group()
    first = bench.redis.xlen(bench.queue.stream)
    ids = [f"t{first + number}" for number in range(count)]
    for number, task_id in enumerate(ids):
        stored = {"msg": bench.new(task_id, **changes).msg, "state": 1}
        bench.redis.hset(bench.queue.task(task_id), mapping=stored)
        entry = f"{round((time.time() - waited_s) * 1000)}-{first + number}"
        bench.redis.xadd(bench.queue.stream, {"task_id": task_id}, id=entry)


def occupy(bench, count, running_s=0, **changes):
    enqueue(bench, count, 1000, **changes)
    for run in bench.fetch("here-1-0.1", count):
        start = {"run": run.entry, "started_at": round((time.time() - running_s) * 1000)}
        bench.redis.hset(bench.queue.task(run.task_id), mapping=start)


@pytest.fixture
def behind(bench, other, inspector):
    """Examines the queues, which a daemon serves, and returns the finding of one."""

    def examine(queue="q", **keys):
        for one in (bench, other):
            one.group()
        bench.run(server.announce(bench.namespace, "here-1", 30, ["q", "other"], limits={}))
        key = bench.namespace.daemons  # a busy machine must not let the announcement lapse
        bench.redis.zadd(key, dict.fromkeys(bench.redis.zrange(key, 0, -1), time.time() + 600))
        keys = {"queues": {"q": {}, "other": {}}, "handlers": {"k": {"import": "app:k"}}} | keys
        expected = replace(Expected.of(Config(**keys)), kinds=None)
        found = inspector.examine(expected=expected).findings
        return next((one for one in found if (one.code, one.queue) == ("behind", queue)), None)

    return examine


def test_a_kind_that_times_out_is_named_at_once_with_its_error_and_no_more_workers(bench, behind):
    occupy(bench, 8, **TIMED_OUT)
    occupy(bench, 2, kind="report")
    enqueue(bench, 3, 10)
    found = behind()
    assert f"kind 'mail:send' holds 8 of 10 occupied slots; its tasks time out: {TIMEOUT}" in found.problem
    assert ADVICE in found.remedy
    assert found.commands == ("chronosd reload", "chronosd task errors q")


def test_the_tasks_of_leaving_workers_do_not_raise_the_limit(bench, behind):
    daemon = Daemon("here-1", "running", queues=("q",), target=2, concurrency=4, at=time.time())
    bench.run(publish_daemon(bench.namespace, daemon))
    occupy(bench, 16, **TIMED_OUT)
    enqueue(bench, 1, 10)
    assert ADVICE in behind().remedy


@pytest.mark.parametrize("is_failing", [False, True])
def test_timeouts_are_no_outage_while_the_kind_succeeds(bench, behind, is_failing):
    kinds = (DaemonKind("q", "mail:send", 1000, 30, is_failing),)
    bench.run(publish_daemon(bench.namespace, Daemon("here-1", "running", at=time.time(), kinds=kinds)))
    occupy(bench, 8)
    enqueue(bench, 30, 10, **TIMED_OUT)
    assert (behind() is not None) == is_failing


def test_timeouts_are_found_at_the_end_of_a_long_backlog(bench, behind):
    occupy(bench, 8)
    enqueue(bench, 250, 20)
    enqueue(bench, 8, 10, **TIMED_OUT)
    assert "its tasks time out" in behind().problem


@pytest.mark.parametrize(("kind", "waited_s"), [("report", 10), ("mail:send", 100)])
def test_a_busy_kind_is_no_problem_unless_it_delays_another_for_long(bench, behind, kind, waited_s):
    occupy(bench, 7)
    occupy(bench, 1, **TIMED_OUT)
    enqueue(bench, 3, waited_s, kind=kind)
    assert behind() is None


def test_a_kind_that_delays_another_is_named_before_its_first_timeout(bench, behind):
    occupy(bench, 8, running_s=120)
    enqueue(bench, 1, 100, kind="report")
    found = behind()
    assert "holds 8 of 8 occupied slots; half of its tasks have been running for 2m" in found.problem
    assert ADVICE in found.remedy
    assert found.commands[1:] == ("chronosd stacks", "chronosd scale NUMBER")


def test_without_a_majority_the_advice_is_more_workers(bench, behind):
    occupy(bench, 4, **TIMED_OUT)
    occupy(bench, 4, kind="report")
    enqueue(bench, 1, 400)
    assert behind().remedy.startswith("add workers")


def test_the_kind_may_be_in_another_queue_of_the_same_pool(bench, other, behind):
    occupy(bench, 8, **TIMED_OUT)
    enqueue(other, 1, 10, kind="report")
    found = behind("other")
    assert "kind 'mail:send' of queue q holds 8" in found.problem
    assert ADVICE in found.remedy
    assert behind("other", pools={"own": {"queues": ["other"]}}) is None


def test_per_kind_is_not_advised_beside_per_key(bench, behind):
    occupy(bench, 8, **TIMED_OUT)
    bench.run(store_key_limits(bench.queue, KeyLimits(KeyLimit(max_in_flight=9)), may_replace=True))
    enqueue(bench, 1, 10)
    assert "move the kind to a queue of its own with `max_in_flight: 4`" in behind().remedy


def limit_kind(bench, most):
    limits = KeyLimits(per_kind={"mail:send": KeyLimit(max_in_flight=most)})
    bench.run(store_key_limits(bench.queue, limits, may_replace=True))


def test_a_limit_that_is_too_high_is_lowered_and_keeps_its_own_rate(bench, behind, inspector):
    limit_kind(bench, 100)
    occupy(bench, 8, **TIMED_OUT)
    inspector.limit_key("q", "mail:send", rate_limit="900/s")
    enqueue(bench, 1, 10)
    assert (
        behind().commands[0] == "chronosd queue limit q --key mail:send --rate-limit 900/s --max-in-flight 4"
    )


@pytest.mark.parametrize(
    ("state", "remedy"),
    [
        (TIMED_OUT, "fix what its tasks wait for; to see the errors: chronosd task errors q"),
        (
            {"running_s": 120},
            "to see whether its tasks hang: chronosd stacks;"
            " if they do not, raise max_in_flight under per_kind",
        ),
        ({}, "raise max_in_flight under per_kind"),
    ],
)
def test_a_limit_is_not_to_be_raised_while_its_tasks_time_out(bench, behind, inspector, state, remedy):
    limit_kind(bench, 4)
    occupy(bench, 4, **state)
    enqueue(bench, 9, 400)
    assert behind().remedy == remedy
    (reason,) = inspector.why_waiting(inspector.show_task("q", "t4"))
    assert reason.remedy == remedy
