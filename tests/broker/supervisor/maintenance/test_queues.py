"""Paused queues, queues with limits, cancelled tasks: what the supervisor reads and tells the workers."""

import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import redis as redis_py

from chronosd import Client
from chronosd.broker.connection.sync_runner import SyncRunner
from chronosd.broker.keys import GROUP, Namespace
from chronosd.broker.tasks.cancel import Cancellation, mark_cancelled
from chronosd.broker.tasks.consume import create_group, fetch
from chronosd.broker.tasks.holds import hold_tasks
from chronosd.broker.tasks.limits import Limit
from chronosd.config.load import parse
from chronosd.errors import ErrorClass
from chronosd.ipc.board import Board, Cell
from chronosd.ipc.link import Link, WorkerSpec
from chronosd.supervisor.control.publisher import _of_queue, _of_queues
from chronosd.supervisor.maintenance.burst import Burst
from chronosd.supervisor.maintenance.cancellations import Cancellations
from chronosd.supervisor.maintenance.limits import Limits
from chronosd.supervisor.maintenance.loop import PassResult, Work
from chronosd.supervisor.maintenance.queue_metrics import QueueMetrics, Unserved
from chronosd.supervisor.maintenance.queues import Pauses
from chronosd.supervisor.processes.fork import Child
from chronosd.supervisor.processes.stacks import Stacks
from chronosd.supervisor.processes.worker import Phase, SupervisedWorker

CONFIG = "queues: [default]\nhandlers: {k: tests.support.apps.jobs:noop}\n"


@pytest.fixture
def client_url(redis_url: str) -> str:
    return redis_url


@pytest.fixture
def worker(tmp_path: Path) -> Iterator[Callable[[], SupervisedWorker]]:
    """Makes the supervisor's side of workers; the process behind each is this one."""
    made: list[SupervisedWorker] = []

    def make(queues: tuple[str, ...] = ("default", "ten", "one")) -> SupervisedWorker:
        config = parse(CONFIG, source="chronos.yaml", base=tmp_path)
        board = Board.create(tmp_path / f"board{len(made)}", 8, consumer="w", queues=queues)
        board.cells[Cell.LOOP_BEAT] = time.monotonic_ns()
        ours, theirs = Link.pair()
        spec = WorkerSpec(len(made), 1, config, board, theirs, "")
        one = SupervisedWorker(
            spec, Child(os.getpid(), -1), ours, Stacks.create("test"), started_at=0.0, phase=Phase.RUNNING
        )
        one.slots = config.concurrency
        made.append(one)
        return one

    yield make
    for one in made:
        one.close_in_child()
        one.spec.link.close()


def once(runner: SyncRunner, work: Work) -> PassResult:
    return runner.drive(work.run_once())


# -- pauses -------------------------------------------------------------------------------------------


def test_a_pause_and_its_end_are_told_once_and_only_of_the_queues_that_are_served(
    runner: SyncRunner, redis: redis_py.Redis, ns: Namespace
) -> None:
    told: list[frozenset[str]] = []
    pauses = Pauses(ns, ["mail", "low"], told.append)
    assert not pauses.known
    once(runner, pauses)
    assert pauses.known == {"mail", "low"}
    redis.sadd(ns.paused, "mail", "of somebody else")
    once(runner, pauses)
    once(runner, pauses)
    assert pauses.paused == {"mail"}
    redis.srem(ns.paused, "mail")
    once(runner, pauses)
    assert told == [{"mail"}, set()]
    assert pauses.interval_s <= 0.5, "with all that comes on top it is to hold within a second"


def test_what_was_known_stays_so_while_redis_is_away_or_refuses(
    runner: SyncRunner, redis: redis_py.Redis, ns: Namespace
) -> None:
    told: list[frozenset[str]] = []
    pauses = Pauses(ns, ["mail"], told.append)
    redis.sadd(ns.paused, "mail")
    once(runner, pauses)
    redis.delete(ns.paused)
    redis.set(ns.paused, "no set")
    done = once(runner, pauses)
    assert [error.trouble for error in done.errors.values()] == [ErrorClass.OPERATOR]
    assert pauses.paused == {"mail"}
    assert told == [{"mail"}]


def test_a_key_of_the_wrong_type_does_not_keep_the_daemon_from_starting(
    runner: SyncRunner, redis: redis_py.Redis, ns: Namespace
) -> None:
    redis.set(ns.paused, "no set")
    pauses = Pauses(ns, ["mail"], lambda paused: None)
    assert once(runner, pauses).errors
    assert pauses.known == {"mail"}


def test_a_queue_of_the_next_configuration_is_not_known_before_it_was_asked_about(
    runner: SyncRunner, ns: Namespace
) -> None:
    pauses = Pauses(ns, ["mail"], lambda paused: None)
    once(runner, pauses)
    pauses.set_queues(["mail", "new"])
    assert pauses.known == {"mail"}
    once(runner, pauses)
    assert pauses.known == {"mail", "new"}


def test_the_hold_of_a_sleeping_queue_is_exported_until_it_ends(
    runner: SyncRunner, ns: Namespace, redis
) -> None:
    metrics = QueueMetrics(ns, ["mail"], True, Unserved(), is_unchanged=lambda *_: True)
    runner.run(hold_tasks(ns.queue("mail"), "crm", 600, reason="429", task_id="a", delay_s=600))
    for expected in (1, 0):
        once(runner, metrics)
        assert _of_queues([*map(_of_queue, metrics.queues)])["chronos_queue_held"] == [["mail", expected]]
        redis.delete(ns.queue("mail").holds)


def test_a_burst_does_not_wait_for_what_is_paused(runner: SyncRunner, ns: Namespace, client: Client) -> None:
    paused: set[str] = set()
    burst = Burst([ns.queue("mail"), ns.queue("low")], lambda: frozenset(paused))
    client.enqueue("k", {}, queue="mail")
    for _ in range(2):
        once(runner, burst)
    assert not burst.is_drained
    paused.add("mail")
    for _ in range(2):
        once(runner, burst)
    assert burst.is_drained
    paused.add("low")
    once(runner, burst)
    assert burst.is_drained


# -- cancellations ------------------------------------------------------------------------------------


def test_the_newest_cancellation_is_told_however_many_earlier_ones_go_on(
    runner: SyncRunner,
    redis: redis_py.Redis,
    ns: Namespace,
    client: Client,
    worker: Callable[[], SupervisedWorker],
) -> None:
    """Marks were read oldest first, up to 500 of them: a few hundred sync tasks that nothing but time could
    end hid each later one until enough of them had ended."""
    one, queue = worker(), ns.queue("default")
    runner.run(create_group(queue))
    ids = [info.id for info in client.enqueue_many([("k", {})] * 1100)]
    runs = [run for _ in range(3) for run in runner.run(fetch(queue, "w", 500)).tasks]
    assert {run.task_id for run in runs} == set(ids)
    asked = Cancellations(ns, [one])
    for some in (runs[:-1], runs[-1:]):
        assert set(runner.run_many([mark_cancelled(queue, run.task_id) for run in some])) == {
            Cancellation.MARKED
        }
    newest = runs[-1].entry
    one.board.claim(0, newest, 0, 1)
    one.board.start(0, 1, 0)
    once(runner, asked)
    assert one.spec.link.receive() == [{"t": "cancel", "entries": [["default", newest.decode()]]}]
    once(runner, asked)
    assert one.spec.link.receive() == [], "it is told once"


# -- limits -------------------------------------------------------------------------------------------


def limits(ns: Namespace, workers: list[SupervisedWorker], paused: set[str] | None = None) -> Limits:
    queues = {ns.queue("ten"): Limit(max_in_flight=10), ns.queue("one"): Limit(interval_us=60e6)}
    return Limits(queues, workers, lambda: frozenset(paused or ()))


@pytest.fixture
def groups(runner: SyncRunner, ns: Namespace) -> None:
    runner.run_many([create_group(ns.queue(name)) for name in ("ten", "one")])


@pytest.mark.usefixtures("groups")
def test_every_worker_is_told_its_part_of_what_may_start(
    runner: SyncRunner, ns: Namespace, client: Client, worker: Callable[[], SupervisedWorker]
) -> None:
    workers = [worker() for _ in range(3)]
    asked = limits(ns, workers)
    assert once(runner, asked).next_in_s is None, "nothing to do: the longer interval"
    client.enqueue_many([("k", {}, {"queue": "ten"})] * 100)
    client.enqueue_many([("k", {}, {"queue": "one"})] * 5)
    done = once(runner, asked)
    assert done.next_in_s is not None
    assert done.next_in_s < asked.interval_s
    for one in workers:
        assert one.spec.link.receive() == [{"t": "offer", "queues": {"ten": 4, "one": 1}}]


@pytest.mark.usefixtures("groups")
def test_a_queue_is_divided_among_the_workers_that_fetch_from_it(runner, ns, client, worker):
    serving, spent, of_other_pool = worker(), worker(), worker(("default",))
    spent.remaining_tasks = 1
    client.enqueue_many([("k", {}, {"queue": "ten"})] * 100)
    queues = {ns.queue("ten"): Limit(max_in_flight=10)}
    once(runner, Limits(queues, [serving, spent, of_other_pool], frozenset, clock=lambda: 0.0))
    assert serving.spec.link.receive() == [{"t": "offer", "queues": {"ten": 10}}]
    assert spent.spec.link.receive() == of_other_pool.spec.link.receive() == []


@pytest.mark.usefixtures("groups")
def test_a_full_queue_and_a_paused_one_are_not_offered(
    runner: SyncRunner,
    redis: redis_py.Redis,
    ns: Namespace,
    client: Client,
    worker: Callable[[], SupervisedWorker],
) -> None:
    one, paused = worker(), {"one"}
    asked = limits(ns, [one], paused)
    client.enqueue_many([("k", {}, {"queue": "ten"})] * 20)
    client.enqueue("k", {}, queue="one")
    redis.xreadgroup(GROUP, "somebody", {ns.queue("ten").stream: ">"}, count=10)
    once(runner, asked)
    assert one.spec.link.receive() == []
    paused.clear()
    once(runner, asked)
    assert one.spec.link.receive() == [{"t": "offer", "queues": {"one": 1}}]


@pytest.mark.usefixtures("groups")
def test_a_worker_that_does_not_read_or_does_not_run_is_not_told(
    runner: SyncRunner, ns: Namespace, client: Client, worker: Callable[[], SupervisedWorker]
) -> None:
    """Its link would fill up, and what matters (a lost lease) would find no room."""
    stuck, draining, without_slots, well = worker(), worker(), worker(), worker()
    without_slots.slots = 0
    stuck.board.cells[Cell.LOOP_BEAT] = time.monotonic_ns() - 5_000_000_000
    draining.phase = Phase.STOPPING
    client.enqueue("k", {}, queue="ten")
    once(runner, limits(ns, [stuck, draining, without_slots, well]))
    assert without_slots.spec.link.receive() == []
    assert (stuck.spec.link.receive(), draining.spec.link.receive()) == ([], [])
    assert well.spec.link.receive() == [{"t": "offer", "queues": {"ten": 1}}]
    once(runner, limits(ns, [stuck]))


@pytest.mark.usefixtures("groups")
def test_a_queue_that_cannot_be_asked_does_not_hold_up_the_others(
    runner: SyncRunner,
    redis: redis_py.Redis,
    ns: Namespace,
    client: Client,
    worker: Callable[[], SupervisedWorker],
) -> None:
    one = worker()
    redis.delete(ns.queue("one").stream)
    redis.set(ns.queue("one").stream, "no stream")
    client.enqueue("k", {}, queue="ten")
    once(runner, limits(ns, [one]))
    assert one.spec.link.receive() == [{"t": "offer", "queues": {"ten": 1}}]


def test_without_limits_nothing_is_asked(ns: Namespace) -> None:
    nothing = Limits({}, [], frozenset)
    with pytest.raises(StopIteration):
        next(nothing.run_once())
    assert nothing.interval_s >= 10
