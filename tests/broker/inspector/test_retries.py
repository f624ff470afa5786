"""Tasks that have failed and will be retried, as `task errors`, `top` and `doctor` show them."""

import json
import shlex
import time

import orjson
import pytest

from chronosd.broker import server
from chronosd.broker.admin.daemons import Daemon, DaemonKind, publish_daemon
from chronosd.broker.tasks import finish
from chronosd.broker.tasks.enqueue import register_queues
from chronosd.broker.tasks.finish import Retried
from chronosd.cli.main import main
from chronosd.inspector.doctor.finding import problems
from chronosd.inspector.retries import read_failing_retries
from chronosd.values.opaque import OPAQUE

REFUSED = "OSError: connection to … refused"


@pytest.fixture
def call(bench, bench_url, capsys):
    def run(*words):
        assert main([*words, "--redis", bench_url, "--namespace", bench.namespace.prefix]) == 0
        return capsys.readouterr().out

    bench.group()
    bench.run(register_queues(bench.namespace, ["q"]))
    return run


def failed(number, retried=1):
    return {
        "retried": retried,
        "max_retry": 25,
        "last_err": f"OSError: connection to 10.0.0.{number} refused",
    }


def await_retry(bench, task_id, **changes):
    run = bench.take(task_id)
    bench.run(
        finish.retry(bench.queue, [Retried(run.entry, task_id, bench.message(task_id, **changes), 3600)])
    )


def test_task_errors_counts_failing_tasks_in_each_state_and_runs_their_retries(bench, call):
    await_retry(bench, "a", **failed(1))
    await_retry(bench, "b", **failed(2))
    await_retry(bench, "postponed", last_err="RetryIn: busy")
    await_retry(bench, "other", retried=1, last_err="KeyError: 'price'")
    bench.take("active", **failed(3))
    bench.add("pending", **failed(4))
    bench.add("new")
    found = json.loads(call("task", "errors", "--since", "1s", "--json"))
    retries = [(one["kind"], one["error"], one["count"], one["is_estimate"]) for one in found.pop("retries")]
    assert retries == [("mail:send", REFUSED, 4, False), ("mail:send", "KeyError: 'price'", 1, False)]
    assert found == {"read": 0, "archived": 0, "unread": 0, "reasons": [], "causes": []}
    lines = call("task", "errors", "q").splitlines()
    assert lines[:2] == ["queue q, kind mail:send: 4 tasks are being retried", f"  {REFUSED}"]
    assert main(shlex.split(lines[3].partition("chronosd ")[2])) == 0
    assert sorted(bench.look().waiting) == ["a", "b", "new", "pending"]


def test_a_count_beyond_the_tasks_that_are_read_is_a_lower_bound(bench, inspector):
    bench.add(*(f"t{number}" for number in range(120)), **failed(1))
    (failing,) = read_failing_retries(inspector, {"q": "q"}, most=100)
    assert (failing.reason.count, failing.is_partial) == (100, True)


def test_top_shows_them_without_a_daemon(bench, call):
    await_retry(bench, "a", retried=1, last_err="OSError: \x1b[2Jrefused")
    frame = call("top", "--once")
    assert "retrying 1 mail:send in q: OSError:" in frame
    assert "\x1b" not in frame


@pytest.mark.parametrize(
    ("tasks", "retried", "is_failing", "expected"),
    [
        (4, 1, True, []),
        (5, 1, False, []),
        (5, 1, True, [("retrying", False)]),
        (5, 3, False, [("failing", True)]),
    ],
)
def test_doctor_warns_of_first_failures_if_they_are_many_and_few_attempts_succeed(
    bench, call, inspector, tasks, retried, is_failing, expected
):
    kinds = (DaemonKind("q", "mail:send", 100, tasks * retried, is_failing),)
    bench.run(server.announce(bench.namespace, "here-1", 30, ["q"], limits={}))
    bench.run(publish_daemon(bench.namespace, Daemon("here-1", "running", at=time.time() + 600, kinds=kinds)))
    for number in range(tasks):
        await_retry(bench, f"t{number}", **failed(number, retried))
    found = [one for one in inspector.examine().findings if one.kinds == ("mail:send",)]
    assert [(one.code, one.is_error) for one in found] == expected
    assert all(REFUSED in one.problem for one in found)


def test_celery_s_repeated_failures_are_only_a_warning(bench, call, inspector):
    payload = orjson.dumps({"args": "()", OPAQUE: "message"})
    await_retry(bench, "a", payload=payload, **failed(1, 3))
    found = [one for one in inspector.examine().findings if one.kinds]
    assert [(one.code, one.is_error) for one in found] == [("failing", False)]


def test_a_few_repeated_failures_do_not_hide_the_many_first_ones(bench, call, inspector):
    for number in range(7):
        await_retry(bench, f"t{number}", **failed(number, 1 if number > 1 else 3))
    (problem,) = problems(one for one in inspector.examine().findings if one.kinds)
    assert problem.failures == "at least 2 tasks failing repeatedly and at least 5 other tasks being retried"
