"""Two things at once: each event of the daemon, during each fault of the server.

In every cell, tasks end during the fault in every way. The cell asserts that:

1. no task is lost, and none runs again unless delivery.md names the case;
2. while no task can start, the status says why;
3. after the fault, tasks, schedules and clients work again without an operator.
"""

import asyncio
import os
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

import pytest

from chronosd import AsyncClient, Chain, Client, Inspector
from chronosd.task import State
from tests.support.apps.celery_project import TRANSPORT
from tests.support.daemons.daemon import Daemon
from tests.support.faults.server_faults import FaultyServer
from tests.support.queues.queue_view import QueueView
from tests.support.servers.plain_client import connect
from tests.support.waiting import LONG_S, promptly, wait_until

HANDLERS = """
    import asyncio, os
    from tests.support.apps.ledger import Ledger
    ledger = Ledger.of_environment()

    async def job(task):
        with ledger.run(task.id, task.attempt):
            while not os.path.exists("may-end"):
                await asyncio.sleep(0.01)
        return end(task)

    def end(task):
        if task.attempt <= task.args.get("failures", 0):
            raise RuntimeError("told to fail")
        return task.args.get("result")

    async def tick(task):
        ledger.write("start", "tick:" + task.id.rpartition(":")[2])  # the time of the occurrence
"""

GREEN_HANDLERS = f"""{HANDLERS}
    import celery, time
    app = celery.Celery(broker_transport={TRANSPORT!r}, task_default_queue="default")

    def job(task):
        with ledger.run(task.id, task.attempt):
            while not os.path.exists("may-end"):
                time.sleep(0.01)
        return end(task)
"""
GREEN_KEYS = {"celery": "handlers:app", "worker_pool": "gevent", "greenlets": True, "overlap_workers": True}

ENDINGS = ("plain", "result", "retry", "error", "successor")
"""A worker has one slot for each."""

LASTS_S = 2.5
"""How long a fault continues after the tasks have ended: longer than a stopping worker waits for Redis."""


@dataclass
class Cell:
    """The daemon of a cell, and what has been done to it."""

    daemon: Daemon
    is_green: bool = False
    tasks: list[dict[str, str]] = field(default_factory=list)
    """For each worker, the id of its task with each ending."""
    cut_off: list[int] = field(default_factory=list)
    """The workers that were killed or stopped, and so could not wait for Redis."""

    def status(self) -> dict[str, Any]:
        return self.daemon.ask("status")

    def wait_until(self, condition: Callable[[], object], what: str) -> None:
        try:
            wait_until(condition, what=what)
        except AssertionError as error:
            with suppress(OSError):
                error.add_note(f"status: {self.status()['status']}")
            error.add_note(self.daemon.log_tail())
            raise

    def is_draining(self) -> bool:
        status = self.status()
        return any(worker["state"] == "draining" for worker in status["workers"] + status["leaving"])

    def has_waiting_worker(self) -> bool:
        """A new green worker is ready only when Redis answers, because it sends ``worker_ready`` first."""
        failed = {record["pid"] for record in self.daemon.log_records("redis failed")}
        have_run_tasks = {entry.pid for entry in self.daemon.ledger.entries("start")}
        return self.is_green and bool(failed - have_run_tasks)

    def end_tasks(self) -> None:
        (self.daemon.directory / "may-end").touch()
        ids = {task_id for tasks in self.tasks for task_id in tasks.values()}
        self.wait_until(lambda: self.daemon.ledger.ends().keys() >= ids, "the ends of the tasks")

    def has_run_schedule(self, after: float) -> bool:
        """Whether a task has started for an occurrence after this Unix time."""
        ids = (task_id for task_id in self.daemon.ledger.starts() if task_id.startswith("tick:"))
        return any(int(task_id.removeprefix("tick:")) > after for task_id in ids)


# -- the events: each takes place during the fault, and lets the tasks end --------------------------------


def nothing(cell: Cell) -> None:
    cell.end_tasks()


def reload(cell: Cell) -> None:
    cell.daemon.send(signal.SIGHUP)
    cell.wait_until(
        lambda: cell.is_draining() or cell.has_waiting_worker() or cell.status()["reload"]["last"],
        "the reload",
    )
    cell.end_tasks()


def recycle(cell: Cell) -> None:
    cell.end_tasks()  # they are the last of its `max_tasks`
    cell.wait_until(lambda: cell.status()["recycled"] or cell.has_waiting_worker(), "the successor")


def scale_down(cell: Cell) -> None:
    assert cell.daemon.ask("scale", count=1)["ok"]
    cell.wait_until(cell.is_draining, "a draining worker")
    cell.end_tasks()


def kill_worker(cell: Cell) -> None:
    cell.end_tasks()
    cell.wait_until(lambda: "running" not in cell.status()["workers"][0]["tasks"], "the ends on the board")
    (pid,) = cell.cut_off = cell.daemon.worker_pids()
    os.kill(pid, signal.SIGKILL)
    cell.daemon.wait_workers(1, without=[pid])


def stop_and_start(cell: Cell) -> None:
    cell.cut_off = cell.daemon.worker_pids()
    cell.daemon.send(signal.SIGTERM)
    cell.wait_until(cell.is_draining, "a draining worker")
    cell.end_tasks()
    with promptly():
        assert cell.daemon.wait() == 0
    cell.daemon.start(wait=False)
    cell.daemon.wait_workers(1)


@dataclass(frozen=True)
class Event:
    happen: Callable[[Cell], None]
    config: dict[str, Any] = field(default_factory=dict)
    workers: int = 1


@dataclass(frozen=True)
class Fault:
    lasting: Callable[[FaultyServer], AbstractContextManager[None]]
    reason: str
    """What the status says while the fault keeps tasks from starting."""
    fails_reloads: bool = False


EVENTS = {
    "none": Event(nothing),
    "reload": Event(reload),
    "reload_without_overlap": Event(reload, {"overlap_workers": False}),
    "recycling": Event(recycle, {"recycle": {"max_tasks": len(ENDINGS)}}),
    "scaling_down": Event(scale_down, workers=2),
    "killed_worker": Event(kill_worker),
    "stop": Event(stop_and_start),
}

FAULTS = {
    "restart": Fault(FaultyServer.restart, "redis unavailable: "),
    "paused_writes": Fault(FaultyServer.paused_writes, "redis unavailable: "),
    "demotion": Fault(FaultyServer.demotion, "redis unavailable: READONLY"),
    "full_memory": Fault(FaultyServer.full_memory, "redis refuses writes: OOM"),
    "changed_password": Fault(FaultyServer.changed_password, ": WRONGPASS", fails_reloads=True),
}

IN_GATE = {
    ("reload", "restart"),  # a replaced worker waits for Redis
    ("reload", "changed_password"),  # the reload fails, and the old worker continues
    ("killed_worker", "changed_password"),  # the supervisor is well, and its new worker cannot fetch
    ("none", "demotion"),  # every connection leaves the old primary
}

CELLS = [
    pytest.param(
        EVENTS[event],
        FAULTS[fault],
        is_green,
        id=f"{event}-{fault}{'-greenlets' if is_green else ''}",
        marks=pytest.mark.slow(in_gate=(event, fault) in IN_GATE and not is_green),
    )
    for is_green in (False, True)
    for event in EVENTS
    for fault in FAULTS
]


# -- the scenario ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(("event", "fault", "is_green"), CELLS)
def test_the_daemon_survives_an_event_during_a_fault(event, fault, is_green, server, daemon, clients):
    config = {
        "redis": {"url": server.url, "password_file": str(server.password_file)},
        "handlers": {"job": "handlers:job", "tick": "handlers:tick"},
        "schedules": {"tick": {"every": "1s", "kind": "tick"}},
        "concurrency": len(ENDINGS),
        "retry": {"base": "10ms", "cap": "10ms"},
        **dict.fromkeys(("startup_timeout", "reload_timeout", "shutdown_timeout"), LONG_S),
    }
    handlers, keys = (GREEN_HANDLERS, GREEN_KEYS) if is_green else (HANDLERS, {})
    cell = Cell(daemon(handlers=handlers, config=config | keys | event.config), is_green)
    occupy_workers(cell, clients.producer, event.workers)
    clients.connect()

    with fault.lasting(server):
        event.happen(cell)
        assert_tasks_start_or_status_says_why(cell, fault.reason)

    clients.assert_work()
    assert_daemon_recovers(cell)
    if event.happen is reload:
        assert cell.status()["reload"]["last"]["ok"] is not fault.fails_reloads
    assert_outcomes_are_stored(cell, server, clients.producer)
    assert cell.daemon.stop() == 0
    assert_no_task_ran_again(cell)


def occupy_workers(cell: Cell, client: Client, workers: int) -> None:
    """Starts the daemon, and gives each worker a running task for each ending."""
    for _ in range(workers):
        chain = Chain().then("job", {}).then("job", {"result": "next"}, retention="1h")
        tasks = {
            "plain": client.enqueue("job", {}),
            "result": client.enqueue("job", {"result": "kept"}, retention="1h"),
            "retry": client.enqueue("job", {"failures": 1}),
            "error": client.enqueue("job", {"failures": 1}, max_retry=0),
            "successor": client.enqueue_chain(chain).first,
        }
        cell.tasks.append({ending: task.id for ending, task in tasks.items()})
    cell.daemon.start()
    for count, tasks in enumerate(cell.tasks, 1):  # one worker after the other, so that none shares them
        assert cell.daemon.ask("scale", count=count)["ok"]
        ids = set(tasks.values())
        cell.wait_until(lambda ids=ids: cell.daemon.ledger.starts().keys() >= ids, "running tasks")


def successor_of(tasks: dict[str, str]) -> str:
    return tasks["successor"].removesuffix(":0") + ":1"


def assert_tasks_start_or_status_says_why(cell: Cell, reason: str) -> None:
    began_at = time.time()

    def says_why() -> bool:
        status = cell.status()
        return bool(error_of(status)) and reason in status["status"]

    cell.wait_until(lambda: cell.has_run_schedule(after=began_at) or says_why(), f"a task, or {reason!r}")
    while time.time() < began_at + LASTS_S:  # on a busy machine, a timeout may replace the reason
        status = cell.status()
        assert error_of(status) or cell.has_run_schedule(after=began_at), status["status"]
        time.sleep(0.1)


def error_of(status: dict[str, Any]) -> str:
    return status["redis"]["error"] or status["fetch_error"]


def assert_daemon_recovers(cell: Cell) -> None:
    ended_at = time.time()
    cell.wait_until(lambda: cell.has_run_schedule(after=ended_at), "the schedule")

    def is_healthy() -> bool:
        status = cell.status()
        is_settled = status["state"] == "running" and not status["leaving"]
        return is_settled and status["ready"] == status["target"] and not error_of(status)

    cell.wait_until(is_healthy, "a healthy status")


def assert_outcomes_are_stored(cell: Cell, server: FaultyServer, client: Client) -> None:
    with connect(server.primary.url) as redis:
        queue = QueueView(redis, cell.daemon.namespace)
        for tasks in cell.tasks:
            places = {task_id: [] for task_id in tasks.values()}
            places[tasks["result"]] = places[successor_of(tasks)] = ["completed"]
            places[tasks["error"]] = ["archived"]
            cell.wait_until(lambda places=places: queue.places(places).items() >= places.items(), str(places))
            assert client.result(tasks["result"]) == "kept"
            assert client.result(successor_of(tasks)) == "next"
            assert client.status(tasks["error"]).error == "RuntimeError: told to fail"


def assert_no_task_ran_again(cell: Cell) -> None:
    """delivery.md names two cases, both only for a worker that is killed or stopped: a task that was running,
    and one whose result, retry, error or successor was not stored yet."""
    starts = cell.daemon.ledger.starts()
    wanted = Counter(starts.keys())
    for tasks in cell.tasks:
        wanted |= Counter([*tasks.values(), tasks["retry"], successor_of(tasks)])
    assert not wanted - starts, "lost"

    repeats = starts - wanted
    exits = cell.daemon.log_records("worker died") + cell.daemon.log_records("worker ended")
    left = [record["tasks"] for record in exits if record["pid"] in cell.cut_off]
    allowed = sum(counts.get("running", 0) + counts.get("finishing", 0) for counts in left)
    endings = {task_id: ending for tasks in cell.tasks for ending, task_id in tasks.items()}
    repeated = [endings.get(task_id, task_id) for task_id in repeats.elements()]
    assert len(repeated) <= allowed, f"ran again: {repeated}"
    assert "plain" not in repeated
    assert set(repeats.values()) <= {1}


# -- the server and its clients -------------------------------------------------------------------------


@pytest.fixture
def server(tmp_path) -> Iterator[FaultyServer]:
    with FaultyServer(tmp_path) as server:
        yield server


@dataclass
class Clients:
    """Long-lived clients, as in a web server."""

    producer: Client
    async_producer: AsyncClient
    inspector: Inspector
    loop: asyncio.AbstractEventLoop
    delayed: list[str] = field(default_factory=list)

    def _await(self, call):
        return asyncio.run_coroutine_threadsafe(call, self.loop).result()

    def connect(self) -> None:
        self.delayed = [self._await(self.async_producer.enqueue("job", {}, delay="1d")).id for _ in range(2)]
        assert self.producer.status(self.delayed[0]).state is State.SCHEDULED
        assert self.inspector.pause("unserved")

    def assert_work(self) -> None:
        """`cancel` comes first: `enqueue` has retries of its own, which would renew the connection for it."""
        self.producer.cancel(self.delayed[0])
        self._await(self.async_producer.cancel(self.delayed[1]))
        assert [self.producer.status(task_id).state for task_id in self.delayed] == [None, None]
        assert self.inspector.resume("unserved")

        task = self.producer.enqueue("job", {"result": "sync"}, retention="1h")
        assert self.producer.result(task) == "sync"
        task = self._await(self.async_producer.enqueue("job", {"result": "async"}, retention="1h"))
        assert self._await(self.async_producer.result(task)) == "async"


@pytest.fixture
def clients(server, namespace) -> Iterator[Clients]:
    url = server.url
    options = {"namespace": namespace, "password": server.password_file.read_text, "timeout": LONG_S}
    with Client(url, **options) as producer, Inspector(url, **options) as inspector, running_loop() as loop:
        async_producer = AsyncClient(url, **options)
        yield Clients(producer, async_producer, inspector, loop)
        asyncio.run_coroutine_threadsafe(async_producer.aclose(), loop).result()


@contextmanager
def running_loop() -> Iterator[asyncio.AbstractEventLoop]:
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    yield loop
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()
