"""Which findings become alerts, and which daemon sends them."""

import time
from pathlib import Path

import pytest

from chronosd.broker.admin.daemons import AwaitedTask, Daemon
from chronosd.config.load import parse
from chronosd.inspector.alerts.ledger import Alert, Entry, Ledger
from chronosd.inspector.alerts.selection import shared_alerts, unread_alerts
from chronosd.inspector.alerts.store import Shared, take_alerts
from chronosd.inspector.doctor.finding import Expected, Finding
from chronosd.inspector.doctor.tasks import check_tasks
from chronosd.task import State
from tests.support.queues.task_states import put_in
from tests.support.waiting import wait_until


def alerts_of(bench, *findings, wait="1h", daemons=(), now=None):
    text = f"queues: [q]\nhandlers: [tasks]\nalerts: {{to: 'json://chat', wait: {wait}}}"
    expected = Expected.of(parse(text, source="chronos.yaml", base=Path("/"), env={}))
    return bench.runner.drive(shared_alerts(bench.namespace, findings, daemons, expected, now or time.time()))


def finding(code, **fields):
    return Finding(code, "", "", "q", **fields)


@pytest.mark.parametrize(
    ("found", "alerts"),
    [
        ([finding("slow-task", is_error=False), finding("blocking")], []),
        ([finding("failing", is_error=False, count=4)], []),
        ([finding("failing", is_error=False, count=5)], [Alert("failing", "q", count=5)]),
        ([finding("failing", count=1), finding("retrying", count=7)], [Alert("failing", "q", count=8)]),
        ([finding("daemon-failing", daemon="web-7")], [Alert("daemon-failing", "q", host="web")]),
    ],
    ids=["healthy", "Celery polls", "Celery fails", "two stages", "one daemon"],
)
def test_only_harmful_findings_become_alerts(bench, found, alerts):
    assert alerts_of(bench, *found) == alerts


@pytest.mark.parametrize("is_reload", [False, True])
def test_a_wait_for_a_long_task_is_no_alert_without_a_backlog(bench, is_reload):
    task = AwaitedTask("q", "a", "export", 900, 900, is_reload)
    assert alerts_of(bench, daemons=[Daemon("web-7", "reloading", awaited_task=task)]) == []


@pytest.mark.parametrize("code", ["behind", "unserved", "no-group"])
def test_a_backlog_is_reported_only_after_its_wait(bench, code):
    if code != "no-group":
        bench.group()
    bench.add("a")
    backlog = finding(code, count=1, kinds=("mail:send",) * (code == "behind"))
    assert wait_until(lambda: alerts_of(bench, backlog, wait="1s")) == [Alert(code, "q", count=1)]
    assert alerts_of(bench, backlog) == alerts_of(bench, backlog, wait="false") == []
    held = finding("key-paused", is_error=False, count=1)
    assert bool(alerts_of(bench, backlog, held, wait="1s")) == (code != "behind")


def test_overdue_tasks_are_reported_only_after_their_wait(bench):
    put_in(bench, State.SCHEDULED, "a")
    counts = [len(alerts_of(bench, finding("late"), now=time.time() + later_s)) for later_s in (1800, 7200)]
    assert counts == [0, 1]


def test_a_failing_task_is_a_problem_even_behind_a_hundred_sleeping_tasks(bench):
    def examine():
        return bench.runner.drive(check_tasks(bench.queue, Expected()))

    def unread():
        return bench.runner.drive(unread_alerts(bench.namespace, Ledger([Entry(alert, 0, "New")]), []))

    put_in(bench, State.RETRY, "failing", retried=5, last_err="OSError: down")
    (found,) = examine()
    (alert,) = alerts_of(bench, finding(found.code, sample=found.sample))
    assert unread() == []
    put_in(bench, State.RETRY, *(f"sleeping-{number}" for number in range(101)))
    bench.redis.zincrby(bench.queue.retry, 3600, "failing")
    assert (examine(), unread()) == ([], [alert])
    alert = Alert("failing", "q", sample="sleeping-100")
    assert unread() == []


def test_the_crashes_of_a_poison_task_are_not_counted_as_dead_letters_too(bench):
    put_in(bench, State.ARCHIVED, "a", kind="export", last_err="crashed")
    bench.redis.hset(bench.queue.task("a"), "crashes", 3)
    poison = finding("poison", is_error=False, kinds=("export",), count=1)
    assert alerts_of(bench, poison) == [Alert("poison", "q", "export", count=1)]


def test_another_daemon_takes_over_from_a_sender_that_hangs(bench):
    def sender(daemon, lease_s):
        return bench.run(take_alerts(bench.namespace, daemon, [], lease_s, ["a-1", "b-1"])).sender

    assert [sender("a-1", 600), sender("b-1", 600), sender("a-1", 0.01)] == ["a-1"] * 3
    wait_until(lambda: sender("b-1", 600) == "b-1")
    assert sender("a-1", 60) == "a-1", "a lease of ten times its length is void"
    assert bench.redis.ttl(bench.namespace.alerts) > 0


@pytest.mark.parametrize(("names", "deputy"), [("a-1 a-2 b-1 b-2", "b-1"), ("a-1 a-2", "a-2"), ("a-1", "")])
def test_the_deputy_is_on_another_host_if_there_is_one(names, deputy):
    assert Shared(0, "a-1", daemons=dict.fromkeys(names.split(), (0, []))).deputy == deputy
