"""`concurrency: auto` with real handlers. Most scenarios run in a daemon and in a `Worker`."""

import json
import os
import signal
import sys
import tempfile
from contextlib import ExitStack
from itertools import accumulate

import pytest

from chronosd import TaskFailed, Worker, log
from chronosd.broker.keys import Namespace
from chronosd.broker.tasks.decide import MAX_REQUEUES
from chronosd.ipc.costs import Costs
from tests.support.apps.ledger import VARIABLE
from tests.support.waiting import LONG_S, wait_until

KINDS = (
    "brief",
    "async_brief",
    "computes",
    "downloads",
    "resumes",
    "in_child",
    "in_pool",
    "spins",
    "spins_in_child",
    "releases",
    "blocks_for",
    "polls_for",
    "spins_for",
)
MODULE = "tests.support.apps.cpu_handlers"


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


@pytest.mark.slow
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


@pytest.mark.slow
def test_few_tasks_compute_at_once_after_a_download(start, client):
    enqueue(client, "downloads", 12, 0.5)
    wait_for_ends(ledger := start(), 12)
    assert most_at_once(ledger, "downloads") <= 10


def test_few_tasks_compute_at_once_after_attempts_that_only_went_to_sleep(make, client):
    enqueue(client, "resumes", 60, 0.5)
    ledger = make().start().ledger
    wait_until(lambda: len(ledger.ends()) >= 3)
    assert most_at_once(ledger, "resumes") <= 8


@pytest.mark.slow
def test_few_tasks_compute_at_once_in_the_children_of_a_fork_server(make, client, monkeypatch):
    enqueue(client, "in_pool", 10, 1.0)
    with tempfile.TemporaryDirectory() as temporary:  # short enough for the socket that the worker leaves
        monkeypatch.setenv("TMPDIR", temporary)
        with make().start() as running:
            wait_until(lambda: len(running.ledger.ends()) >= 3)
            assert most_at_once(running.ledger, "in_pool") <= 7


def test_a_cost_outlives_a_reload_and_a_restart(make, client):
    def cost_s():
        return Costs(running.runtime_dir / "costs").get("computes", 0.0)

    enqueue(client, "computes", 1, 1.0)
    running = make().start()
    wait_until(lambda: cost_s() > 0.6)
    assert running.run_command("reload", "--wait").returncode == 0
    running.stop()
    Costs(running.runtime_dir / "costs").set("computes", 1000.0)
    running.start()
    client.enqueue("computes", 0.0)
    wait_until(lambda: cost_s() < 1000)
    assert cost_s() > 100


@pytest.mark.slow
def test_the_timeout_of_tasks_that_spin_for_their_own_kind_suggests_a_number(make, client):
    tasks = client.enqueue_many([("spins_for", 64, {"max_retry": 0})] * 64)
    make(timeout="2s", kill_grace="1s", shutdown_timeout="1s").start()
    with pytest.raises(TaskFailed, match="set `concurrency` to a number"):
        client.result(tasks[0], timeout=LONG_S)


def test_tasks_that_are_held_back_are_not_charged_for_the_crash_of_another(
    make, client, inspector, redis, namespace
):
    enqueue(client, "spins", 20, max_retry=0)
    enqueue(client, "async_brief", 1)  # the worker fetches it, with the tasks before it
    enqueue(client, "spins_for", 100, 1000)  # while this backlog lasts, the worker keeps those
    key = Namespace(namespace).queue("default").task("spins-default-19")
    redis.hset(key, "returned", MAX_REQUEUES - 1)
    running = make().start()
    wait_until(running.ledger.ends)
    os.kill(running.worker_pids()[0], signal.SIGKILL)
    wait_until(lambda: redis.hget(key, "returned") != b"%d" % (MAX_REQUEUES - 1))
    assert inspector.show_task("default", "spins-default-19").returned == MAX_REQUEUES


def test_an_unknown_kind_starts_behind_three_computations(start, client):
    enqueue(client, "spins_in_child", 2)  # unlike that of threads, their load does not fluctuate
    enqueue(client, "spins", 1)
    ledger = start(queues=["default", "critical"])
    wait_until(lambda: len(ledger.starts()) == 3)
    enqueue(client, "releases", 1, queue="critical")
    wait_for_ends(ledger, 4)


@pytest.mark.slow
def test_task_show_says_that_a_fetched_task_is_held_back(make, client):
    def show(task_id):
        return running.run_command("task", "show", task_id).stdout

    enqueue(client, "spins", 20)
    enqueue(client, "async_brief", 1)  # the worker fetches it, with the tasks before it
    enqueue(client, "computes", 100, 100)  # while this backlog lasts, the worker keeps those
    running = make().start()
    wait_until(lambda: "fetched by" in (text := show("spins-default-19")) and "CPU time" in text)
    wait_until(lambda: "running on" in show("spins-default-0"))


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


@pytest.mark.slow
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


@pytest.mark.slow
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
