"""`concurrency: auto` with real handlers. Most scenarios run in a daemon and in a `Worker`."""

import json
import os
import sys
from contextlib import ExitStack
from itertools import accumulate

import pytest

from chronosd import Worker, log
from tests.support.ledger import VARIABLE
from tests.support.waiting import wait_until

KINDS = (
    "brief",
    "async_brief",
    "computes",
    "in_child",
    "spins",
    "releases",
    "blocks_for",
    "polls_for",
    "spins_for",
)
MODULE = "tests.support.cpu_handlers"


@pytest.fixture
def make(daemon):
    def make_daemon(**keys):
        handlers = {kind: f"{MODULE}:{kind}" for kind in KINDS}
        return daemon(config={"handlers": handlers, "concurrency": "auto", "log": {"format": "json"}, **keys})

    return make_daemon


@pytest.fixture(params=["daemon", "Worker"])
def start(request, make, monkeypatch):
    """Starts one worker, and returns its ledger."""

    def start_worker(**keys):
        made = make(**keys)
        if request.param == "daemon":
            return made.start().ledger
        monkeypatch.setenv(VARIABLE, str(made.ledger.path))
        monkeypatch.setattr(log, "_is_configured", False)
        stack.callback(os.sched_setaffinity, 0, os.sched_getaffinity(0))  # the handlers change it
        stack.callback(lambda: sys.modules.pop(MODULE).ledger.close())
        stack.enter_context(Worker.from_config(made.config_path))
        stack.callback(sys.modules[MODULE].released.set)
        return made.ledger

    with ExitStack() as stack:
        yield start_worker


def enqueue(client, kind, count, args=None, **options):
    """The ids begin with the kind and the queue."""
    prefix = f"{kind}-{options.get('queue', 'default')}"
    client.enqueue_many([(kind, args, {"task_id": f"{prefix}-{n}", **options}) for n in range(count)])


def wait_for_ends(ledger, count):
    wait_until(lambda: len(ledger.ends()) == count, what=f"{count} ends")
    assert set(ledger.starts().values()) == {1}


def most_at_once(ledger, kind):
    return max(accumulate(1 if e.what == "start" else -1 for e in ledger.entries() if e.id.startswith(kind)))


@pytest.mark.parametrize("kind", ["computes", "in_child"])
def test_few_tasks_compute_at_once_even_after_a_run_of_brief_ones(start, client, kind):
    enqueue(client, "brief", 300)
    enqueue(client, kind, 9, 0.4)
    wait_for_ends(ledger := start(), 309)
    assert most_at_once(ledger, kind) <= 6


@pytest.mark.parametrize(("kind", "count"), [("blocks_for", 64), ("polls_for", 12)])
def test_tasks_that_wait_for_each_other_all_start(start, client, kind, count):
    enqueue(client, kind, count, count)
    wait_for_ends(start(), count)


def test_tasks_that_spin_for_their_own_kind_start_when_the_timeout_is_near(make, client):
    enqueue(client, "spins_for", 6, 6)
    wait_for_ends(make(timeout="3s", kill_grace="5m").start().ledger, 6)


@pytest.mark.parametrize("queue", ["default", "other"])
def test_other_kinds_start_beside_computing_tasks_that_wait_for_them(start, client, queue):
    enqueue(client, "spins", 30)
    ledger = start(queues=["default", "other"])
    wait_until(lambda: len(ledger.starts()) >= 2)
    enqueue(client, "async_brief", 100, queue=queue)
    wait_for_ends(ledger, 100)
    assert most_at_once(ledger, "spins") < 15
    enqueue(client, "releases", 1, queue=queue)
    wait_for_ends(ledger, 131)


@pytest.mark.parametrize(("is_strict", "least"), [(True, 6), (False, 5)])
def test_priorities_of_queues_decide_which_task_computes_next(make, client, is_strict, least):
    for queue in ("high", "low"):
        enqueue(client, "computes", 20, 0.4, queue=queue)
    ledger = make(queues={"high": 20, "low": 1}, strict_priority=is_strict).start().ledger
    wait_until(lambda: len(ledger.starts()) >= 6)
    assert sum("high" in entry.id for entry in ledger.entries("start")[:6]) >= least


@pytest.mark.parametrize(
    "limits", [{"rate_limit": "100/s"}, {"max_in_flight": 20}, {"per_key": {"max_in_flight": 20}}]
)
def test_a_queue_with_limits_holds_computing_tasks_back_too(make, client, limits):
    enqueue(client, "computes", 8, 0.4, key="a")
    wait_for_ends(ledger := make(queues={"default": limits}).start().ledger, 8)
    assert most_at_once(ledger, "computes") <= 6


def test_tasks_that_one_daemon_has_no_cpu_time_for_go_to_another(make, client):
    enqueue(client, "brief", 300)
    enqueue(client, "spins", 12)
    first = make().start()
    wait_until(lambda: len(first.ledger.starts()) >= 302)
    second = make(concurrency=64, handlers={"spins": f"{MODULE}:brief"}).start()
    wait_until(lambda: len(first.ledger.starts()) + len(second.ledger.starts()) == 312)
    assert len(second.ledger.starts()) >= 6


def test_top_and_the_reasons_of_a_task_say_that_it_is_held_back(make, client, inspector):
    def reasons():
        return [why.code for why in inspector.why_waiting(inspector.show_task("default", "spins-default-99"))]

    enqueue(client, "spins", 100)
    running = make().start()
    wait_until(lambda: reasons() == ["backlog", "cpu"])
    wait_until(lambda: "no CPU time left in 1 worker" in running.run_command("top", "--once").stdout)
    assert running.ask("status")["pools"]["default"]["concurrency"] == 64


def test_a_number_is_exact_and_doctor_suggests_auto(make, client):
    def remedies():
        findings = json.loads(running.run_command("doctor", "--json").stdout)["findings"]
        return [finding["remedy"] for finding in findings if finding["code"] == "cpu-overloaded"]

    enqueue(client, "spins", 12)
    running = make(concurrency=8).start()
    wait_until(lambda: len(running.ledger.starts()) == 8)
    assert "concurrency: auto" in wait_until(remedies)[0]
    assert len(running.ledger.starts()) == 8


def test_a_kind_with_its_own_limit_reaches_it_and_leaves_its_queue_open(make, client):
    enqueue(client, "spins", 100)
    ledger = make(queues={"default": {"per_kind": {"spins": {"max_in_flight": 5}}}}).start().ledger
    wait_until(lambda: len(ledger.starts()) == 5)
    enqueue(client, "releases", 1)
    wait_for_ends(ledger, 101)
