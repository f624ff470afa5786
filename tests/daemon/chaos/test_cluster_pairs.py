"""The table of pairs for a cluster with two daemons: each event of one, while a part of the cluster is away.

The first daemon runs long tasks in both queues, and every fault outlasts their leases. For each queue, a cell
asserts the three properties of ``test_pairs.py``, and that no task or ordered key runs twice at once.
"""

import os
import signal
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import takewhile

import httpx
import pytest

from chronosd import Client, Inspector, State
from chronosd.broker.connection.cluster import BACKOFF_S
from chronosd.inspector import Cancellation
from tests.support.apps.celery_project import CeleryProject
from tests.support.apps.ledger import VARIABLE, Ledger
from tests.support.daemons.daemon import Daemon
from tests.support.faults.cluster_faults import FAULTS
from tests.support.interfaces.scrape import get, scrape, total
from tests.support.processes import paused
from tests.support.waiting import LONG_S, wait_until

LEASE_S = 15.0
"""Well above the time for which `end_fault` holds a supervisor back, even on a busy machine."""

SETTINGS = {
    "recover_min_idle": LEASE_S,
    "heartbeat_interval": "1s",
    "recover_interval": "200ms",
    "shutdown_timeout": "1s",
    "startup_timeout": LONG_S,
    "reload_timeout": LONG_S,
}


class Cell:
    """Two daemons, a long-lived client, and the tasks that have been accepted."""

    def __init__(self, fault, event, directory, backend_url, stack):
        self.fault, self.directory, self.backend_url = fault, directory, backend_url
        self.ledger = Ledger(directory / "ledger")
        self.accepted = []
        self.client = stack.enter_context(
            Client(fault.cluster.url, namespace=fault.namespace, timeout=LONG_S)
        )
        self.first = stack.enter_context(self.new_daemon("first", {"workers": 2} | event.config))
        http = {"listen": "127.0.0.1:0", "console": True}
        self.second = stack.enter_context(self.new_daemon("second", {"workers": 2, "http": http}))

    def connection(self):
        env = {VARIABLE: str(self.ledger.path)}
        return {"redis_url": self.fault.cluster.url, "namespace": self.fault.namespace, "env": env}

    def living(self):
        return [daemon for daemon in (self.first, self.second) if daemon.returncode is None]

    def wait_until(self, condition, what):
        def gently():
            time.sleep(0.1)  # a supervisor that is asked all the time makes fewer round trips
            return condition()

        try:
            return wait_until(gently, what=what)
        except AssertionError as error:
            error.add_note(f"first:\n{self.first.log_tail()}\nsecond:\n{self.second.log_tail()}")
            raise

    def wait_for(self, what, ids):
        self.wait_until(lambda: {one.id for one in self.ledger.entries(what)} >= set(ids), f"{what} of {ids}")

    def release(self, file):
        (self.directory / file).touch()


class Native(Cell):
    """Besides long tasks: an ordered key, tasks that end during the fault, schedules, and a clean-up."""

    def new_daemon(self, name, keys):
        queues = self.fault.queues
        config = {
            "handlers": ["tests.support.apps.exclusive_jobs"],
            "queues": {queue: {"per_key": {"ordered": True}} for queue in queues},
            "schedules": {queue: {"every": "1s", "kind": "tick", "queue": queue} for queue in queues},
            "retry": {"base": "10ms", "cap": "10ms"},
        }
        return Daemon(self.directory / name, config=SETTINGS | config | keys, **self.connection())

    def send(self, queue, name, until="", key=""):
        task_id = f"{name}-{queue}"
        arguments = {"until": until, "lock": key}
        self.client.enqueue(
            "job", arguments, queue=queue, task_id=task_id, key=key or task_id, retention="1h"
        )
        self.accepted.append(task_id)
        return task_id

    def occupy(self):
        for queue in self.fault.queues:
            yield self.send(queue, "long", "after-fault")
            yield self.send(queue, "short", "during-fault")
            yield self.send(queue, "ordered1", "after-fault", key=queue)
            self.send(queue, "ordered2", key=queue)

    def work_during_fault(self):
        healthy = self.fault.healthy
        order = self.client.enqueue("order", {"child_queue": self.fault.away}, queue=healthy)
        self.wait_for("end", [self.send(healthy, "during")])
        self.wait_for_schedule(healthy)
        self.wait_until(lambda: self.client.status(order).state is State.RETRY, "the postponed order")
        self.order, self.cancellation = order, self.client.cancel(order)

    def wait_for_schedule(self, queue):
        before = len(self.ledger.entries("tick"))
        self.wait_until(lambda: queue in (one.id for one in self.ledger.entries("tick")[before:]), "a tick")

    def assert_outcomes(self):
        assert self.cancellation is Cancellation.MARKED
        self.wait_until(lambda: self.client.status(self.order).done, "the end of the order")
        assert [entry.id for entry in self.ledger.entries("payment")] == ["charge", "refund"]
        ends = [entry.id for entry in self.ledger.entries("end")]
        for queue in self.fault.queues:
            assert ends.index(f"ordered1-{queue}") < ends.index(f"ordered2-{queue}")
            self.wait_for_schedule(queue)
        assert {self.client.result(task_id) for task_id in self.accepted} == {"done"}


CELERY_TASKS = """
    from shop import app
    from tests.support.apps.exclusive_jobs import run_alone

    @app.task(name="at_most_once", bind=True)
    def at_most_once(self):
        assert not self.request.delivery_info["redelivered"]
        return run_alone(self.request.id)

    @app.task(name="until", bind=True, acks_late=True)
    def run_until(self, until):
        return run_alone(self.request.id, until)
"""


class Celery(Cell):
    """Besides long tasks: tasks whose revocations are away, and revoked tasks. Each producer is new."""

    def new_daemon(self, name, keys):
        options = {"backend_url": self.backend_url, "more": CELERY_TASKS, "queues": self.fault.queues}
        keys = {"overlap_workers": True} | keys  # as for the other work
        prefix = {"result_backend_transport_options": {"global_keyprefix": str(self.directory)}}
        return CeleryProject(
            self.directory / name, settings=prefix, **options, **self.connection(), **SETTINGS, **keys
        )

    def send_all(self, queue, ids, until=""):
        call = f"'until', [{until!r}]" if until else "'at_most_once'"
        self.second.script(f"for id_ in {ids}: app.send_task({call}, task_id=id_, queue={queue!r})")
        self.accepted += [task_id for task_id in ids if task_id not in self.revoked]

    def send(self, queue, name, until=""):
        task_id = self.fault.celery_id(f"{name}-{queue}", is_affected=False)
        self.send_all(queue, [task_id], until)
        return task_id

    def occupy(self):
        self.revoked = [self.fault.celery_id("revoked", is_affected=one) for one in (True, False)]
        self.second.script(f"app.control.revoke({self.revoked})")
        return [self.send(queue, "long", "after-fault") for queue in self.fault.queues]

    def work_during_fault(self):
        """More tasks need the missing keys than there are slots, and a reload finds them unstarted."""
        affected = [self.fault.celery_id(f"affected{i}", is_affected=True) for i in range(5)]
        self.send_all(self.fault.healthy, [*affected, *self.revoked])
        self.wait_for("end", [self.send(self.fault.healthy, "during")])
        self.second.send(signal.SIGHUP)
        assert self.wait_until(lambda: self.second.ask("status")["reload"]["last"], "the reload")["ok"]

    def assert_outcomes(self):
        inspector, queues = Inspector.sharing(self.client), self.fault.queues
        self.wait_until(
            lambda: not any(one.pending + one.active + one.retry for one in inspector.stats_of(queues)),
            "empty queues",
        )
        ids = self.accepted + self.revoked
        states = self.second.script(f"found = [app.AsyncResult(id_).state for id_ in {ids}]")
        assert states == ["SUCCESS"] * len(self.accepted) + ["REVOKED"] * len(self.revoked)


# -- the events: each takes place during the fault -------------------------------------------------------


def wait_for_drain(cell):
    def is_draining():
        status = cell.first.ask("status")
        return any(worker["state"] == "draining" for worker in status["workers"] + status["leaving"])

    cell.wait_until(is_draining, "a draining worker")


def reload(cell):
    cell.first.send(signal.SIGHUP)
    wait_for_drain(cell)


def restart_workers(cell):
    assert cell.first.ask("restart")["ok"]
    wait_for_drain(cell)


def scale_down(cell):
    assert cell.first.ask("scale", count=1)["ok"]


def kill_workers(cell):
    for pid in {entry.pid for entry in cell.ledger.entries("start")}:
        os.kill(pid, signal.SIGKILL)


def stop_and_start(cell):
    assert cell.first.stop() == 0
    cell.first.start()


def start_second(cell):
    cell.second.start()


@dataclass(frozen=True)
class Event:
    happen: Callable[[Cell], None]
    config: dict = field(default_factory=dict)
    interrupts: bool = False
    """Whether the running tasks are cut off, and so run once more."""


EVENTS = {
    "none": Event(lambda cell: None),
    "late_start": Event(start_second),
    "reload": Event(reload),
    "reload_without_overlap": Event(reload, {"overlap_workers": False}),
    "recycling": Event(restart_workers),
    "scaling_down": Event(scale_down),
    "killed_worker": Event(kill_workers, interrupts=True),
    "stop": Event(stop_and_start, interrupts=True),
    "dead_host": Event(lambda cell: cell.first.kill(), interrupts=True),
}

IN_GATE = {("none", "half_moved_slot", Native), ("late_start", "shared_keys_down", Celery)}

CELLS = [
    pytest.param(
        EVENTS[event],
        FAULTS[fault],
        work,
        id=f"{event}-{fault}-{work.__name__.lower()}",
        marks=pytest.mark.slow(in_gate=(event, fault, work) in IN_GATE),
    )
    for event in EVENTS
    for fault in FAULTS
    for work in (Native, Celery)
    # the Celery work has a reload of its own, and so needs no further planned replacements of workers
    if work is Native or event in ("none", "late_start", "killed_worker", "stop", "dead_host")
]


# -- the scenario ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(("event", "new_fault", "work"), CELLS)
def test_each_queue_keeps_its_promises(event, new_fault, work, tmp_path, redis_url):
    fault = new_fault(tmp_path)
    with fault.cluster, ExitStack() as stack:
        cell = work(fault, event, tmp_path, redis_url, stack)
        cell.first.start()
        running = list(cell.occupy())
        cell.wait_for("start", running)
        if event.happen is not start_second:
            cell.second.start()

        fault.begin()
        expired_at = time.monotonic() + LEASE_S
        event.happen(cell)
        repeated = running if event.interrupts else []
        recoverable = [task_id for task_id in repeated if fault.healthy in task_id.split("-")]
        cell.wait_until(lambda: cell.ledger.starts() >= Counter(2 * recoverable), "the healthy queue's tasks")
        cell.release("during-fault")
        cell.work_during_fault()
        assert_outage_is_named(cell)
        time.sleep(max(expired_at - time.monotonic(), 0))
        assert_log_claims_no_recovery(cell)
        end_fault(cell)

        cell.release("after-fault")
        for queue in fault.queues:
            cell.send(queue, "after")
        cell.wait_for("end", cell.accepted)
        assert not cell.ledger.entries("overlap")
        cell.assert_outcomes()
        assert_daemons_recover(cell)
        assert cell.ledger.starts() == Counter(cell.accepted + repeated)


def assert_outage_is_named(cell):
    away, healthy = cell.fault.queues
    text, address = f"queue {away} is unavailable: ", cell.second.ask("status")["http"]
    for daemon in cell.living():
        cell.wait_until(lambda daemon=daemon: text in daemon.ask("status")["status"], "the status")
    cell.wait_until(lambda: f"reach 1 queue: {away}" in cell.second.run_command("status").stdout, "`status`")
    with httpx.Client(timeout=LONG_S, follow_redirects=True, trust_env=False) as browser:
        browser.get(cell.second.run_command("console", "--no-browser").stdout.strip())
        cell.wait_until(lambda: text in browser.get(f"http://{address}/").text, "the console")

    def gauges():
        series = scrape(address)
        queues = [total(series, "chronos_queue_up", queue=queue) for queue in (away, healthy)]
        return [*queues, total(series, "chronos_redis_up")]

    cell.wait_until(lambda: gauges() == [0, 1, 1], "the metrics")
    size = f'chronos_queue_tasks{{queue="{healthy}",state="active"}}'
    cell.wait_until(lambda: size in get(address, "/metrics")[1], "the size of the healthy queue")


def assert_log_claims_no_recovery(cell):
    """A loop that did would log the same error again and again."""
    for daemon in cell.living():
        lines = [one for one in daemon.log_records() if "loop" in one and one["pid"] == daemon.pid]
        events = [one["event"] for one in lines if one.get("queue") == cell.fault.away]
        since_outage = takewhile("cannot reach a queue".__ne__, reversed(events))
        assert [event for event in since_outage if event.endswith(" again")] == []


def end_fault(cell):
    """Forces the worst order: the second daemon's recoverer sees the expired leases before their owner."""
    with paused(*(daemon.pid for daemon in cell.living() if daemon is cell.first)):
        cell.fault.end()
        cell.client.enqueue("tick", queue=cell.fault.away, delay="1d")  # it waits for the queue
        cell.wait_until(lambda: "unavailable" not in cell.second.ask("status")["status"], "the fault's end")
        since = time.monotonic() + BACKOFF_S

        def has_made_pass():
            return time.monotonic() - cell.second.ask("status")["loops"]["recoverer"] > since

        cell.wait_until(has_made_pass, "a pass of the recoverer")


def assert_daemons_recover(cell):
    def is_healthy(status):
        is_settled = status["state"] == "running" and status["ready"] == status["target"]
        return is_settled and not (
            status["leaving"] or status["unavailable_queues"] or status["redis"]["error"]
        )

    cell.wait_until(lambda: all(is_healthy(one.ask("status")) for one in cell.living()), "healthy daemons")
    for daemon in cell.living():
        assert daemon.stop() == 0
