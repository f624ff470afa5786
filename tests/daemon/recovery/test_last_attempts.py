"""A last attempt after timeouts runs alone in a worker that is replaced, and so stops no other task."""

import signal
from collections.abc import Callable
from typing import Any

import pytest

from chronosd import Client
from chronosd.broker.message import Message, encode
from chronosd.broker.tasks.decide import OVERRAN
from chronosd.task import State
from tests.support.daemons.daemon import Daemon, MakeDaemon
from tests.support.queues.queue_view import QueueView
from tests.support.waiting import wait_until

SOURCE = """
import os, time
from tests.support.apps.ledger import Ledger

ledger = Ledger.of_environment()
if os.path.exists("broken"):
    raise RuntimeError("cannot load")
while os.path.exists("loading"):
    time.sleep(0.01)

def hang(task):
    with ledger.run(task.id, task.attempt):
        while not os.path.exists(f"end-{task.id}"):
            if os.path.exists(f"exit-{task.id}"):
                os._exit(0)
            time.sleep(0.01)

def grow(task):
    global kept
    kept = b"x" * (150 << 20)

def quick(task):
    with ledger.run(task.id, task.attempt):
        pass
"""
CONFIG = {
    "handlers": {kind: f"handlers:{kind}" for kind in ("hang", "grow", "quick")},
    "forward_interval": "50ms",
}
WAITS = "last attempt after timeouts waits for its turn"
AFTER_AN_ERROR = {"last_err": "ConnectionError", "overran": 2}
BY_VERSION_0_7 = {"last_err": OVERRAN, "overran": ""}


class Rig:
    """A daemon whose tasks of the kind ``hang`` last until the test ends them."""

    def __init__(self, daemon: Daemon, client: Client, queue: QueueView) -> None:
        self.daemon, self.client, self.queue = daemon, client, queue

    def add_last_attempt(self, task_id: str, last_err: str = OVERRAN, overran: int | str = 2) -> None:
        """Adds a pending task that has crashed two workers."""
        message = Message(task_id, "hang", "default", b"{}", max_retry=9, retried=2, last_err=last_err)
        fields = {"state": "1", "msg": encode(message, State.PENDING), "crashes": 2, "overran": overran}
        self.queue.redis.hset(self.queue.keys.task(task_id), mapping=fields)
        self.queue.redis.xadd(self.queue.keys.stream, {"task_id": task_id})

    def wait(self, condition: Callable[[], Any]) -> Any:
        return wait_until(condition, what=f"see {self.daemon.log_path}")

    def pids_of(self, task_id: str) -> list[int]:
        """The worker of each start of a task, once there is one."""
        return self.wait(lambda: [e.pid for e in self.daemon.ledger.entries("start") if e.id == task_id])

    def touch(self, name: str) -> None:
        (self.daemon.directory / name).touch()

    def run_healthy_task(self) -> int:
        """Returns the worker that has run it."""
        return self.pids_of(self.client.enqueue("quick", {}).id)[0]

    def leaving(self) -> list[dict[str, Any]]:
        return self.daemon.ask("status")["leaving"]

    def set_aside(self) -> int:
        """Starts the last attempt ``last``, and returns its worker once that has been replaced."""
        self.add_last_attempt("last")
        (pid,) = self.pids_of("last")
        self.wait(lambda: [(one["pid"], one["state"]) for one in self.leaving()] == [(pid, "draining")])
        return pid

    def set_aside_beside_another(self) -> int:
        """The same, but the attempt has to wait for the task ``other``."""
        self.client.enqueue("hang", {}, task_id="other")
        (pid,) = self.pids_of("other")
        self.add_last_attempt("last")
        self.wait(lambda: [(one["pid"], one["state"]) for one in self.leaving()] == [(pid, "draining")])
        return pid

    def wait_postponed(self, task_id: str, times: int = 1) -> list[float]:
        """The delays of a task that waits for its turn."""

        def delays() -> list[float]:
            return [line["delay_s"] for line in self.daemon.log_records(WAITS) if line["task_id"] == task_id]

        self.wait(lambda: len(delays()) >= times)
        return delays()


MakeRig = Callable[..., Rig]


@pytest.fixture
def start(daemon: MakeDaemon, client: Client, queue: QueueView) -> MakeRig:
    return lambda **keys: Rig(daemon(handlers=SOURCE, config=CONFIG | keys).start(), client, queue)


@pytest.mark.parametrize("history", [AFTER_AN_ERROR, BY_VERSION_0_7], ids=["after an error", "by 0.7.0"])
def test_a_healthy_task_runs_while_a_last_attempt_hangs_in_the_only_worker(start, history):
    rig = start()
    rig.add_last_attempt("last", **history)
    (pid,) = rig.pids_of("last")
    assert rig.run_healthy_task() != pid
    status = rig.daemon.ask("status")
    assert (status["ready"], status["recycled"]) == (1, {"last_attempt": 1})
    rig.touch("end-last")
    (ended,) = rig.wait(lambda: rig.daemon.log_records("worker ended"))
    assert (ended["pid"], ended["exit_code"]) == (pid, 0)
    assert "a last attempt ran alone" in ended["cause"]
    rig.queue.wait_finished()
    assert rig.daemon.ledger.ends()["last"] == 1


def test_a_task_that_hangs_each_time_is_archived_for_its_timeout(start):
    handlers = {"hang": {"import": "handlers:hang", "timeout": "300ms"}}
    rig = start(handlers=handlers, max_crashes=2, kill_grace="100ms")
    rig.client.enqueue("hang", {}, task_id="last")
    rig.wait(lambda: rig.queue.ids(State.ARCHIVED) == {"last"})
    (line,) = rig.daemon.log_records("last attempt after timeouts runs alone")
    assert (line["task_id"], line["attempt"]) == ("last", 2)
    deaths = [line["cause"] for line in rig.daemon.log_records("worker died")]
    assert [cause.endswith("a task ran past its timeout") for cause in deaths] == [True, True]
    rig.daemon.wait_workers(1, without=rig.pids_of("last"))


def test_a_task_that_fits_only_in_an_empty_worker_still_gets_one(start):
    rig = start()
    pid = rig.set_aside_beside_another()
    rig.run_healthy_task()
    rig.touch("end-other")
    assert rig.pids_of("last") == [pid]
    rig.run_healthy_task()
    rig.touch("end-last")
    rig.queue.wait_finished()
    in_its_worker = [(entry.what, entry.id) for entry in rig.daemon.ledger.entries() if entry.pid == pid]
    assert in_its_worker == [("start", "other"), ("end", "other"), ("start", "last"), ("end", "last")]


def test_tasks_that_slow_each_other_down_take_turns_in_one_additional_worker(start):
    rig = start(workers=2)
    ids = {"a", "b", "c"}
    for task_id in ids:
        rig.add_last_attempt(task_id)
    ledger = rig.daemon.ledger
    while waiting := ids - set(ledger.ends()):
        (running,) = rig.wait(lambda: waiting & set(ledger.starts()))
        rig.wait(lambda: rig.queue.ids(State.RETRY) == waiting - {running})  # noqa: B023
        rig.wait(lambda: [one["pid"] for one in rig.leaving()] == rig.pids_of(running))  # noqa: B023
        assert len(rig.daemon.worker_pids()) == 3
        rig.touch(f"end-{running}")
        rig.wait(lambda: ledger.ends()[running])  # noqa: B023
    assert [(entry.what, entry.attempt) for entry in ledger.entries()] == [("start", 3), ("end", 3)] * 3
    rig.daemon.wait_workers(2)


@pytest.mark.parametrize(
    ("keys", "history"),
    [
        ({"concurrency": 1}, {}),
        ({"recycle": {"max_tasks": 1}}, {}),
        ({}, {"last_err": "signal 9", "overran": 1}),
    ],
    ids=["one task at a time", "one task per process", "another crash"],
)
def test_other_attempts_keep_their_workers_and_take_no_turns(start, keys, history):
    rig = start(workers=2, **keys)
    for task_id in "ab":
        rig.add_last_attempt(task_id, **history)
        rig.pids_of(task_id)
    assert rig.leaving() == []
    assert not rig.daemon.log_records("last attempt after timeouts runs alone")


def test_a_burst_takes_no_turns_because_it_would_not_wait_for_the_postponed_attempts(daemon, client, queue):
    rig = Rig(daemon(handlers=SOURCE, config=CONFIG | {"workers": 2}, args=["--burst"]), client, queue)
    rig.add_last_attempt("a")
    rig.add_last_attempt("b")
    rig.daemon.start()
    rig.wait(lambda: len(rig.daemon.ledger.starts()) == 2 or rig.daemon.log_records(WAITS))
    assert not rig.daemon.log_records("last attempt after timeouts runs alone")
    rig.touch("end-a")
    rig.touch("end-b")
    assert (rig.daemon.wait(), rig.daemon.ledger.ends()) == (0, {"a": 1, "b": 1})


def test_max_in_flight_counts_the_attempt_in_the_replaced_worker(start):
    rig = start(queues={"default": {"max_in_flight": 2}})
    rig.set_aside()
    for task_id in "ab":
        rig.client.enqueue("hang", {}, task_id=task_id)
    rig.pids_of("a")
    rig.touch("end-last")
    rig.pids_of("b")
    assert [(entry.what, entry.id) for entry in rig.daemon.ledger.entries()[2:]] == [
        ("end", "last"),
        ("start", "b"),
    ]


def test_an_attempt_that_ends_its_replaced_worker_is_charged_and_frees_the_turn(start):
    rig = start()
    rig.set_aside()
    rig.add_last_attempt("next")
    rig.wait_postponed("next")
    rig.touch("exit-last")
    rig.wait(lambda: rig.queue.ids(State.ARCHIVED) == {"last"})
    rig.pids_of("next")
    assert len(rig.pids_of("last")) == 1


def test_the_turn_outlasts_a_reload_and_scaling(start):
    rig = start()
    pid = rig.set_aside()
    assert rig.daemon.ask("reload", wait=True)["ok"]
    rig.daemon.send(signal.SIGTTIN)
    rig.add_last_attempt("next")
    rig.wait_postponed("next")
    rig.wait(lambda: [one["pid"] for one in rig.leaving()] == [pid])
    rig.touch("end-last")
    rig.touch("end-next")
    rig.queue.wait_finished()
    assert rig.daemon.ledger.starts() == rig.daemon.ledger.ends() == {"last": 1, "next": 1}
    rig.daemon.wait_workers(2, without=[pid])


@pytest.mark.parametrize("signum", [signal.SIGHUP, signal.SIGUSR2, signal.SIGTSTP], ids=lambda s: s.name)
def test_a_reload_a_restart_and_quiet_requeue_an_attempt_that_has_not_started(start, signum):
    rig = start()
    pid = rig.set_aside_beside_another()
    rig.daemon.send(signum)
    rig.wait(lambda: [one["tasks"] for one in rig.leaving() if one["pid"] == pid] == [{"running": 1}])
    rig.touch("end-other")
    rig.daemon.send(signal.SIGCONT)
    assert rig.pids_of("last") != [pid]
    rig.wait(lambda: pid not in rig.daemon.worker_pids())


def test_the_replaced_worker_does_not_hold_up_recycling(start):
    rig = start(recycle={"max_memory": "150MiB"})
    pid = rig.set_aside()
    rig.client.enqueue("grow", {})
    rig.wait(lambda: rig.daemon.ask("status")["recycled"] == {"last_attempt": 1, "recycle": 1})
    assert pid in rig.daemon.worker_pids()


def test_a_stop_requeues_the_attempt_without_a_charge(start):
    rig = start(shutdown_timeout="100ms")
    rig.set_aside()
    assert rig.daemon.stop() == 0
    assert rig.queue.places(["last"]) == {"last": ["stream"]}
    assert (rig.queue.pending(), rig.queue.field("last", "crashes")) == (0, b"2")


def test_a_worker_keeps_its_place_if_the_attempt_ends_before_the_successor_has_loaded(start):
    rig = start(preload=False)
    rig.touch("loading")
    rig.add_last_attempt("last")
    rig.wait(lambda: rig.daemon.ask("status")["coming"])
    rig.touch("end-last")
    pid = rig.run_healthy_task()
    (rig.daemon.directory / "loading").unlink()
    assert rig.daemon.wait_workers(1) == [pid] == rig.pids_of("last")


def test_a_successor_that_cannot_load_is_forked_again(start):
    rig = start(preload=False)
    rig.touch("broken")
    rig.add_last_attempt("last")
    (line, *_) = rig.wait(lambda: rig.daemon.log_records("cannot replace worker"))
    assert "cannot load" in line["error"]
    (rig.daemon.directory / "broken").unlink()
    assert [rig.run_healthy_task()] != rig.pids_of("last")
