"""``doctor`` names the daemons that ignore a queue's ``cost``, ``end`` or ``spread``."""

from dataclasses import replace

import pytest

from chronosd.broker.admin.daemons import Daemon, publish_daemon
from chronosd.broker.admin.kinds import Publication, PublishedKind
from chronosd.config.schedule_window import Window
from tests.support.queues.schedules import look, make
from tests.support.waiting import LONG_S


@pytest.fixture
def announce(bench, inspector):
    def announce(name, version="3.0.0", state="running", queues=("q",)):
        at = inspector.server_time() + LONG_S
        daemon = Daemon(name, state, version=version, queues=queues, at=at, hostname=name)
        bench.run(publish_daemon(bench.namespace, daemon))
        bench.redis.zadd(bench.namespace.daemons, {f"{name} 30000": at})

    return announce


def ignored(inspector):
    findings = inspector.examine().findings
    return [(one.queue, one.problem.split(", which")[0]) for one in findings if one.code == "option-ignored"]


def test_a_tasks_cost_is_reported_even_if_all_daemons_are_old(announce, client, inspector):
    announce("a-1")
    client.enqueue("k", queue="q")
    client.schedule("plain", "k", every="1h", queue="q")
    assert ignored(inspector) == []
    client.enqueue("k", queue="q", cost=5)
    assert ignored(inspector) == [("q", "daemon a-1 (3.0.0) ignores `cost`")]
    announce("b-1")
    assert ignored(inspector) == [("q", "daemons a-1 (3.0.0), b-1 (3.0.0) ignore `cost`")]


@pytest.mark.parametrize(("option", "value"), [("cost", 5), ("end", "2100-01-01"), ("spread", "1h")])
def test_an_option_of_a_stored_schedule_is_reported(announce, client, inspector, option, value):
    announce("a-1")
    client.schedule("s", "k", every="1h", queue="q", **{option: value})
    assert ignored(inspector) == [("q", f"daemon a-1 (3.0.0) ignores `{option}`")]


@pytest.mark.parametrize(
    "kind", [PublishedKind({"queue": "q", "cost": 5}), PublishedKind({"queue": "q"}, ["cost"])]
)
def test_a_declared_cost_is_reported_while_no_task_has_it(announce, bench, client, inspector, kind):
    announce("a-1", queues=("q", "default"))
    for queue in ("q", "default"):
        client.enqueue("k", queue=queue)
    bench.run(Publication(bench.namespace, ["q"], {"costly": kind, "k": PublishedKind()}).store())
    assert ignored(inspector) == [("q", "daemon a-1 (3.0.0) ignores `cost`")]


def test_a_declared_schedule_is_reported_for_its_own_queue(announce, bench, client, inspector):
    announce("a-1", queues=("q", "other"))
    for queue in ("q", "other"):
        client.enqueue("k", queue=queue)
    look(bench, replace(make(), window=Window(spread_ms=1000)))
    assert ignored(inspector) == [("q", "daemon a-1 (3.0.0) ignores `spread`")]


@pytest.mark.parametrize(
    "daemon", [{"version": "4.0.0"}, {"version": "30.0.0"}, {"state": "stopped"}, {"queues": ("other",)}]
)
def test_other_daemons_are_not_reported(announce, client, inspector, daemon):
    announce("a-1", **daemon)
    client.enqueue("k", queue="q", cost=5)
    assert ignored(inspector) == []


def test_a_stored_schedule_that_has_ended_is_not_reported(announce, client, inspector):
    announce("old")
    client.schedule("over", "report", queue="q", cron="0 3 * * *", end="2020-01-01")
    assert not ignored(inspector)


def test_a_key_of_the_wrong_type_does_not_end_the_examination(announce, bench, client, inspector):
    announce("a-1")
    client.schedule("s", "k", every="1h", queue="q")
    bench.redis.set(bench.namespace.queue("q").listed, "text")
    assert "wrong-type" in [finding.code for finding in inspector.examine().findings]
