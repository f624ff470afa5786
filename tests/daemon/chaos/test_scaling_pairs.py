"""Two things at once: each event of the daemon, while a pool with ``min_workers`` grows or shrinks.

Workers wait for files as they start and exit, so the event meets a change that is under way. Every cell
asserts that the pool reaches its maximum beside a backlog, and that each task runs once unless it was killed.
"""

import os
import signal
from collections import Counter
from dataclasses import dataclass, field

import pytest

from tests.support.apps.celery_deployment import OnChronosd
from tests.support.daemons.pools import wait_for_autoscaler
from tests.support.faults.server_faults import FaultyServer
from tests.support.waiting import LONG_S, wait_until

MAXIMUM = 4

WORK = """
    def pause_at(moment):
        note(moment)
        while os.path.exists(f"pause-{moment}"):
            time.sleep(0.01)

    def work(name):
        with ledger.run(name):
            wait_for_file(f"end-{name}")
"""

HANDLERS = f"""{WORK}
    from contextlib import asynccontextmanager
    from chronosd import handler

    @asynccontextmanager
    async def lifespan():
        pause_at("loading")
        yield
        pause_at("exiting")

    @handler("job", queue="celery")
    def job(name: str):
        work(name)

    send = job.enqueue
"""

PREFORK = f"""{WORK}
    signals.worker_process_init.connect(lambda **_: pause_at("loading"), weak=False)
    signals.worker_process_shutdown.connect(lambda **_: pause_at("exiting"), weak=False)
    send = app.task(work, acks_late=True, reject_on_worker_lost=True, ignore_result=True).delay
"""

APPLICATIONS = {
    "handlers": (HANDLERS, {"celery": None, "handlers": ["shop"], "lifespan": "shop:lifespan"}),
    "prefork": (PREFORK, {"overlap_workers": True}),
}


@dataclass
class Cell:
    daemon: OnChronosd
    server: FaultyServer
    sent: list[str] = field(default_factory=list)
    killed: list[str] = field(default_factory=list)

    def status(self):
        return self.daemon.ask("status")

    def wait_until(self, condition, what):
        try:
            wait_until(condition, what=what)
        except AssertionError as error:
            error.add_note(self.daemon.log_tail())
            raise

    def running(self):
        """The pid of each running task, by name."""
        ended = self.daemon.ledger.ends()
        return {entry.id: entry.pid for entry in self.daemon.ledger.entries("start") if entry.id not in ended}

    def send(self, count):
        names = [f"task{len(self.sent) + number}" for number in range(count)]
        self.sent += names
        self.daemon.script(f"for name in {names}: send(name)")

    def end(self, names):
        for name in names:
            (self.daemon.directory / f"end-{name}").touch()
        self.wait_until(lambda: self.daemon.ledger.ends().keys() >= set(names), "the ends of the tasks")

    def pause_workers(self, moment):
        (self.daemon.directory / f"pause-{moment}").touch()

    def release_workers(self):
        for path in self.daemon.directory.glob("pause-*"):
            path.unlink()

    def fill_pool(self):
        self.send(MAXIMUM)
        self.wait_until(
            lambda: len(self.running()) >= MAXIMUM and self.status()["ready"] == MAXIMUM, "the maximum"
        )


# -- the changes: each leaves a pool of two, with one running task ----------------------------------------


def growth(cell):
    cell.pause_workers("loading")
    cell.send(2)
    cell.wait_until(lambda: len(cell.daemon.ledger.entries("loading")) >= 2, "a new worker")
    cell.wait_until(lambda: cell.running() and cell.daemon.log_records("pool grows"), "the growth")


def shrinking(cell):
    """The task of the last worker goes on, and keeps only that worker."""
    cell.fill_pool()
    last = max(cell.status()["workers"], key=lambda worker: worker["index"])
    cell.end([name for name, pid in cell.running().items() if pid != last["pid"]])
    cell.pause_workers("exiting")
    cell.wait_until(lambda: cell.status()["target"] == 2, "a smaller pool")
    assert [worker["index"] for worker in cell.status()["workers"]] == [0, MAXIMUM - 1]


# -- the events -------------------------------------------------------------------------------------------


def reload(cell, stage="starting"):
    cell.pause_workers("loading")
    cell.daemon.send(signal.SIGHUP)
    cell.wait_until(lambda: cell.status()["reload"]["stage"] == stage, "the reload")
    cell.release_workers()
    if stage == "draining":
        cell.end(cell.running())
    cell.wait_until(lambda: cell.daemon.log_records("reloaded"), "the end of the reload")
    assert cell.daemon.log_records("configuration checked")[0]["workers"] == 2


def reload_without_overlap(cell):
    reload(cell, "draining")


def failed_reload(cell):
    with (cell.daemon.directory / "shop.py").open("a") as program:
        program.write("assert sys.argv[0] == '-c', 'only producers can import this release'\n")
    assert not cell.daemon.ask("reload", wait=True)["ok"]


def stop(cell):
    cell.daemon.send(signal.SIGTERM)
    cell.wait_until(lambda: cell.daemon.log_records("draining"), "the stop")
    cell.release_workers()
    cell.end(cell.running())
    for name in cell.sent:  # a worker may start one before it reads its order
        (cell.daemon.directory / f"end-{name}").touch()
    assert cell.daemon.wait() == 0
    cell.daemon.start()
    assert cell.daemon.log_records("ready")[-1]["workers"] == 1


def killed_workers(cell):
    cell.killed = list(cell.running())
    for pid in cell.daemon.worker_pids():
        os.kill(pid, signal.SIGKILL)


def recycling(cell):
    before = cell.status()["recycled"]
    cell.end(cell.running())
    cell.release_workers()
    cell.wait_until(lambda: cell.status()["recycled"] != before, "the successor")


def quiet(cell):
    assert cell.daemon.ask("quiet")["ok"]
    cell.release_workers()
    growths = cell.daemon.log_records("pool grows")
    cell.send(2)
    wait_for_autoscaler(cell.daemon)
    assert cell.daemon.log_records("pool grows") == growths
    assert cell.daemon.ask("resume")["ok"]


def outage(cell):
    with cell.server.restart():
        cell.wait_until(lambda: cell.status()["redis"]["error"], "the outage")
        cell.release_workers()
        cell.end(cell.running())
        cell.wait_until(lambda: cell.status()["ready"] == 2, "both workers")


EVENTS = {
    reload: {},
    reload_without_overlap: {"overlap_workers": False},
    failed_reload: {},
    stop: {},
    killed_workers: {},
    recycling: {"recycle": {"max_tasks": 1}},
    quiet: {},
    outage: {},
}

IN_GATE = {
    (growth, reload, "prefork"),  # a replaced worker keeps its slot
    (shrinking, failed_reload, "handlers"),  # new workers import the kept source
}

CELLS = [
    pytest.param(
        change, event, application, marks=pytest.mark.slow(in_gate=(change, event, application) in IN_GATE)
    )
    for change in (growth, shrinking)
    for event in EVENTS
    for application in APPLICATIONS
]


@pytest.mark.parametrize(("change", "event", "application"), CELLS)
def test_a_pool_follows_the_demand_through_an_event(change, event, application, tmp_path, namespace):
    program, keys = APPLICATIONS[application]
    keys = keys | EVENTS[event] | {"workers": MAXIMUM, "min_workers": 1, "concurrency": 1}
    keys |= dict.fromkeys(("startup_timeout", "reload_timeout", "shutdown_timeout", "kill_grace"), LONG_S)
    with (
        FaultyServer(tmp_path) as server,
        OnChronosd(
            tmp_path / "app", program, redis_url=server.primary.url, namespace=namespace, **keys
        ) as daemon,
    ):
        cell = Cell(daemon.start(), server)
        change(cell)
        event(cell)
        cell.release_workers()
        cell.fill_pool()
        cell.end(cell.sent)
        assert bool(cell.status()["recycled"]) == (event is recycling)
        assert daemon.stop() == 0
        assert daemon.ledger.starts() == Counter(cell.sent + cell.killed)
        assert bool(daemon.log_records("worker died")) == (event is killed_workers)
        assert not daemon.log_records("maintenance loop failed")
