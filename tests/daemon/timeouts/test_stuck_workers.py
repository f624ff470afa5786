"""The worker of a stuck task is replaced at once, and killed only after its other tasks."""

import signal

import pytest

from chronosd import State
from chronosd.broker.keys import GROUP
from tests.support.apps.kinds import KINDS
from tests.support.processes import gone, wait_gone
from tests.support.waiting import LONG_S, wait_until

SOURCE = """
import ctypes

def hold_interpreter(task):
    while True:
        ctypes.PyDLL(None).sleep(600)
"""
HANDLERS = {
    **KINDS,
    "slow": {"import": "tests.support.apps.jobs:sync", "timeout": "100ms"},
    "hold_interpreter": {"import": "handlers:hold_interpreter", "timeout": "100ms"},
}


@pytest.fixture
def start(daemon):
    def start(**keys):
        config = {"handlers": HANDLERS, "kill_grace": "100ms", "shutdown_timeout": "10m", **keys}
        return daemon(handlers=SOURCE, config=config).start()

    return start


def hold(one, client, kind, until, **options):
    """Starts a task that runs until a file exists; returns its ledger entry."""
    task_id = client.enqueue(kind, {"until": until}, **{"max_retry": 0, "retention": "1h", **options}).id
    (entry, *_) = wait_until(lambda: [e for e in one.ledger.entries("start") if e.id == task_id])
    return entry


def wait_lingering(one, pid):
    def is_lingering():
        return any(w["pid"] == pid and w["state"] == "draining" for w in one.ask("status")["leaving"])

    wait_until(is_lingering)


def test_neighbours_start_once_and_the_stuck_task_is_retried_only_after_the_kill(start, client, queue, redis):
    one = start(concurrency=11, heartbeat_interval="200ms")
    healthy = [hold(one, client, kind, "go").id for kind in ("sync", "count") * 5]
    stuck = hold(one, client, "slow", "never", max_retry=1)
    waiting = {info.id for info in client.enqueue_many([("sync", {})] * 30)}
    wait_until(lambda: set(one.ledger.ends()) == waiting, what="the work of the successor")
    wait_until(lambda: queue.pending() == 11)

    def idle_ms():
        return redis.xpending_range(queue.keys.stream, GROUP, "-", "+", 11)[-1]["time_since_delivered"]

    wait_until(lambda: idle_ms() < 200, what="a renewal of the stuck task's lease")
    assert one.ledger.starts()[stuck.id] == 1
    assert not gone(stuck.pid)
    (one.directory / "go").touch()
    queue.wait_finished()
    assert gone(stuck.pid)
    assert [one.ledger.starts()[task_id] for task_id in healthy] == [1] * 10
    assert queue.ids(State.ARCHIVED) == {stuck.id}


def test_a_neighbour_that_outlasts_the_limit_uses_up_no_retry(start, client, queue):
    one = start(shutdown_timeout="300ms")
    healthy = hold(one, client, "sync", "go")
    stuck = client.enqueue("slow", {"until": "never"}, max_retry=0)
    wait_until(lambda: one.ledger.starts()[healthy.id] == 2)
    (one.directory / "go").touch()
    queue.wait_finished()
    assert {entry.attempt for entry in one.ledger.entries()} == {1}
    assert queue.ids(State.ARCHIVED) == {stuck.id}


def test_a_task_that_ends_late_succeeds_and_its_worker_is_not_killed(start, client, queue):
    one = start()
    healthy, late = hold(one, client, "sync", "go"), hold(one, client, "slow", "late")
    wait_lingering(one, late.pid)
    (one.directory / "late").touch()
    wait_until(lambda: queue.ids(State.COMPLETED) == {late.id})
    (one.directory / "go").touch()
    wait_gone([late.pid])
    assert one.ledger.ends() == {healthy.id: 1, late.id: 1}
    assert not one.log_records("worker killed")


@pytest.mark.parametrize(
    ("keys", "limit"), [({}, 2), ({"workers": 2, "min_workers": 1}, 4)], ids=["fixed", "min_workers"]
)
def test_the_oldest_lingering_worker_is_killed_when_there_are_too_many(start, client, queue, keys, limit):
    one = start(**keys)
    stuck = []
    for _ in range(limit + 1):
        wait_until(lambda: one.ask("status")["ready"])  # a task that waits would make the pool grow
        assert not one.log_records("worker killed")
        hold(one, client, "sync", "go")
        stuck.append(hold(one, client, "slow", "never"))
        wait_lingering(one, stuck[-1].pid)
    wait_until(lambda: queue.ids(State.ARCHIVED) == {stuck[0].id})
    assert [gone(entry.pid) for entry in stuck] == [True] + [False] * limit
    assert one.ask("reload", wait=True)["ok"], "they leave room for it"


def test_a_lingering_worker_outlives_a_reload_and_a_stop_waits_only_for_its_healthy_tasks(
    start, client, queue
):
    one = start()
    healthy, stuck = hold(one, client, "count", "go"), hold(one, client, "slow", "never")
    wait_lingering(one, stuck.pid)
    assert one.ask("reload", wait=True)["ok"]
    one.send(signal.SIGTTIN)
    wait_until(lambda: len(one.ask("status")["workers"]) == 2)
    one.send(signal.SIGTERM)
    one.wait_notified("STOPPING=1")
    (one.directory / "go").touch()
    assert one.wait() == 0
    assert one.ledger.starts() == {healthy.id: 1, stuck.id: 1}
    assert one.ledger.ends() == {healthy.id: 1}
    assert queue.ids(State.ARCHIVED) == {stuck.id}


def test_lingering_workers_finish_their_healthy_tasks_after_a_scale_down(start, client, queue):
    one = start(workers=2, preload=True)
    healthy = {}
    while len(set(healthy.values())) < 2:
        entry = hold(one, client, "sync", "go")
        healthy[entry.id] = entry.pid
    stuck = hold(one, client, "slow", "never")
    wait_lingering(one, stuck.pid)
    assert one.ask("scale", count=1)["ok"]
    (one.directory / "go").touch()
    queue.wait_finished()
    assert one.ledger.starts() == dict.fromkeys([*healthy, stuck.id], 1)
    assert queue.ids(State.ARCHIVED) == {stuck.id}
    one.wait_workers(1, without=[stuck.pid])


def test_neighbours_finish_before_a_forced_cancellation_kills_their_worker(start, client, queue):
    one = start(kill_grace="10m")
    healthy, stuck = hold(one, client, "sync", "go"), hold(one, client, "sync", "never", max_retry=5)
    client.cancel(stuck.id, force=True)
    wait_lingering(one, stuck.pid)
    (one.directory / "go").touch()
    queue.wait_finished()
    assert one.ledger.starts() == {healthy.id: 1, stuck.id: 1}
    assert queue.ids(State.ARCHIVED) == {stuck.id}


def test_a_worker_whose_neighbours_cannot_get_the_interpreter_lock_is_not_waited_for(start, client, queue):
    one = start()
    healthy = hold(one, client, "sync", "go")
    stuck = client.enqueue("hold_interpreter", {}, max_retry=0)
    wait_until(lambda: queue.ids(State.ARCHIVED) == {stuck.id})
    (one.directory / "go").touch()
    client.result(healthy.id, timeout=LONG_S)
    assert {entry.attempt for entry in one.ledger.entries()} == {1}
