"""An index hides a backlog from Go workers: `doctor` says so, and `queue drop-index` returns the backlog."""

import json
import shlex
from uuid import uuid4

import pytest

from chronosd.broker import server
from chronosd.cli.main import main
from tests.support.queues.go import Go
from tests.support.queues.indexed import Indexed

BACKLOG = ["_1", "_2", "_urgent", "_3"]


@pytest.fixture
def q(bench):
    """A backlog that a daemon has indexed because of one task."""
    queue = Indexed(bench)
    bench.redis.sadd(bench.namespace.queues, "q")
    for task_id in BACKLOG:
        queue.add(task_id, priority=5 if task_id == "_urgent" else 0)
    queue.maintain()
    return queue


@pytest.fixture
def go(q):
    name = str(uuid4())
    q.redis.xgroup_createconsumer(q.queue.stream, "chronos", name)
    return Go(q.bench, name)


@pytest.fixture
def run(bench, bench_url, capsys):
    def run(*words):
        code = main([*words, "--redis", bench_url, "--namespace", bench.namespace.prefix])
        printed = capsys.readouterr()
        return code, printed.out + printed.err

    return run


def test_the_command_that_doctor_prints_returns_the_backlog_to_go(q, go, run, inspector):
    assert go.dequeue() == []
    code, report = run("doctor", "--json")
    (finding,) = [one for one in json.loads(report)["findings"] if one["code"] == "hidden-backlog"]
    assert (code, finding["is_error"]) == (1, True)
    assert [reason.code for reason in inspector.why_waiting(inspector.show_task("q", "_1"))] == [
        "no-daemon",
        "priority",
    ]
    assert main(shlex.split(finding["remedy"].partition("then: chronosd ")[2])) == 0
    assert (q.redis.exists(*q.index_keys), inspector.queue_stats("q").pending) == (0, 4)
    assert "hidden-backlog" not in [one.code for one in inspector.examine(deep=True).findings]
    assert [message.id for _, message in go.dequeue()] == BACKLOG
    assert [action.action for action in inspector.actions()] == ["queue drop-index"]


def test_doctor_only_warns_while_a_daemon_serves_the_queue(q, go, inspector):
    q.bench.run(server.announce(q.bench.namespace, "here-1", 30, ["q"], limits={"q": None}))
    daemons = q.bench.namespace.daemons
    q.redis.zadd(daemons, dict.fromkeys(q.redis.zrange(daemons, 0, -1), 4e9))
    is_error = {one.code: one.is_error for one in inspector.examine().findings}
    assert (is_error["go-ignores-flow"], "hidden-backlog" in is_error) == (False, False)


def test_a_running_daemon_leaves_the_index_dropped_and_runs_each_task_once(q, run):
    assert json.loads(run("queue", "drop-index", "q", "--json")[1]) == {
        "queue": "q",
        "changed": True,
        "pending": 4,
    }
    assert q.maintain() is None
    assert run("queue", "drop-index", "q") == (0, "queue q: no index\n")
    assert q.fetch(1) == ["_1"]
    q.add("_next", priority=1)
    assert q.drain() == ["_urgent", "_next", "_2", "_3"]


def test_it_is_refused_while_a_task_is_active(q, go, run):
    assert q.fetch(1) == ["_urgent"]
    code, printed = run("queue", "drop-index", "q")
    assert (code, "1 task is active" in printed, "queue pause q" in printed) == (1, True, True)
    assert go.dequeue() == []
    q.done("_urgent")
    assert run("queue", "drop-index", "q") == (0, "queue q: index dropped, 3 tasks are pending\n")


def test_it_is_refused_while_a_daemon_renews_limits(q, run):
    q.limit(ordered=True)
    q.redis.hincrby(q.queue.flow, "renewed_at", 600_000)  # a busy machine must not let them lapse
    code, printed = run("queue", "drop-index", "q")
    assert (code, "per_key or per_kind" in printed, q.redis.hexists(q.queue.flow, "limits")) == (
        1,
        True,
        True,
    )
    q.redis.hincrby(q.queue.flow, "renewed_at", -631_000)
    assert run("queue", "drop-index", "q")[0] == 0
    assert not q.redis.exists(*q.index_keys)


def test_a_mistyped_queue_is_an_error(q, run):
    code, printed = run("queue", "drop-index", "qq")
    assert (code, "no queue 'qq'" in printed) == (1, True)
