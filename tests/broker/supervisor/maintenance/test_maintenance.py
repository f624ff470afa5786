"""Maintenance loops on a real server, each driven by hand, with the clock in the test's hand."""

import contextlib
import os
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
import redis as redis_py

from chronosd import Client
from chronosd.broker.connection.cluster import slot_of
from chronosd.broker.connection.runners import sync_runner
from chronosd.broker.connection.sync_runner import SyncRunner
from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.broker.keys import GROUP, Namespace, QueueKeys
from chronosd.broker.tasks.decide import Action
from chronosd.broker.tasks.recover import Takeover
from chronosd.config.load import parse
from chronosd.config.schema import JanitorConfig
from chronosd.ipc.board import Board, Cell, RowState
from chronosd.ipc.link import Link, WorkerSpec
from chronosd.supervisor.maintenance.availability import Availability
from chronosd.supervisor.maintenance.counters import Totals
from chronosd.supervisor.maintenance.dead_workers import DeadWorkers
from chronosd.supervisor.maintenance.forwarder import Forwarder
from chronosd.supervisor.maintenance.grace_period import GracePeriod
from chronosd.supervisor.maintenance.heartbeat import Heartbeat
from chronosd.supervisor.maintenance.janitor import Janitor
from chronosd.supervisor.maintenance.loop import PassResult, Work
from chronosd.supervisor.maintenance.queues import QueueSetup
from chronosd.supervisor.maintenance.recoverer import Recoverer, Rounds
from chronosd.supervisor.maintenance.unstarted import Unstarted
from chronosd.supervisor.processes.blame import Settlement
from chronosd.supervisor.processes.fork import Child
from chronosd.supervisor.processes.stacks import Stacks
from chronosd.supervisor.processes.worker import Phase, SupervisedWorker
from tests.support.faults.cluster_faults import NodeDown
from tests.support.queues.passes import POLICY
from tests.support.servers.plain_client import connect
from tests.support.waiting import LONG_S, wait_until

CONFIG = "queues: [default]\nhandlers: {k: tests.support.apps.jobs:noop}\n"


class Clock:
    """A clock that stands until it is moved."""

    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def queue(ns: Namespace, redis: redis_py.Redis) -> QueueKeys:
    keys = ns.queue("default")
    redis.xgroup_create(keys.stream, GROUP, "0", mkstream=True)
    return keys


@pytest.fixture
def client_url(redis_url: str) -> str:
    return redis_url


@pytest.fixture
def worker(tmp_path: Path) -> Iterator[SupervisedWorker]:
    """The supervisor's side of a worker; the process behind it is this one."""
    config = parse(CONFIG, source="chronos.yaml", base=tmp_path)
    board = Board.create(tmp_path / "board", 8, consumer="w", queues=("default",))
    ours, theirs = Link.pair()
    spec = WorkerSpec(0, 1, config, board, theirs, "")
    board.cells[Cell.LOOP_BEAT] = time.monotonic_ns()
    one = SupervisedWorker(
        spec, Child(os.getpid(), -1), ours, Stacks.create("test"), started_at=0.0, phase=Phase.RUNNING
    )
    yield one
    one.close_in_child()
    theirs.close()


def once(runner: SyncRunner, work: Work) -> PassResult:
    return runner.drive(work.run_once())


def deliver(redis: redis_py.Redis, queue: QueueKeys, consumer: str = "w", count: int = 1) -> list[bytes]:
    """Delivers ready entries to a consumer; returns them."""
    ((_, entries),) = redis.xreadgroup(GROUP, consumer, {queue.stream: ">"}, count=count)
    return [entry for entry, _ in entries]


def requeued_by(runner: SyncRunner, work: Work, redis: redis_py.Redis, queue: QueueKeys) -> int:
    """How many new entries one pass adds to the stream."""
    before = dict(redis.xrange(queue.stream))
    once(runner, work)
    return len(dict(redis.xrange(queue.stream)).keys() - before.keys())


def idle_ms(redis: redis_py.Redis, queue: QueueKeys) -> list[int]:
    return [row["time_since_delivered"] for row in redis.xpending_range(queue.stream, GROUP, "-", "+", 100)]


# -- leases -------------------------------------------------------------------------------------------


def test_leases_of_tasks_on_a_board_are_renewed_and_not_counted_as_redeliveries(
    runner: SyncRunner,
    redis: redis_py.Redis,
    ns: Namespace,
    queue: QueueKeys,
    client: Client,
    worker: SupervisedWorker,
) -> None:
    client.enqueue("k", {})
    (entry,) = deliver(redis, queue)
    worker.board.claim(0, entry, 0, 1)
    redis.xclaim(queue.stream, GROUP, "w", 0, [entry], idle=60_000, justid=True)
    once(runner, Heartbeat(ns, [worker], 10.0, GracePeriod(30.0)))
    assert worker.spec.link.receive() == []
    (row,) = redis.xpending_range(queue.stream, GROUP, "-", "+", 10)
    assert row["time_since_delivered"] < 30_000
    assert row["times_delivered"] == 1


@pytest.mark.parametrize("fresh", [False, True])
def test_a_worker_learns_of_a_lost_lease_in_the_second_pass(
    runner: SyncRunner,
    redis: redis_py.Redis,
    ns: Namespace,
    queue: QueueKeys,
    client: Client,
    worker: SupervisedWorker,
    fresh: bool,
) -> None:
    client.enqueue("k", {})
    (entry,) = deliver(redis, queue, "somebody-else")
    worker.board.claim(0, entry, 0, 1)
    worker.board.start(0, 1, 0)
    grace = GracePeriod(30.0)
    grace.renewed(time.monotonic() - (20.0 if fresh else 40.0))
    lease = Heartbeat(ns, [worker], 10.0, grace)
    first = once(runner, lease)
    assert first.next_in_s is not None
    assert first.next_in_s < 1.0
    assert worker.spec.link.receive() == []
    once(runner, lease)
    assert worker.spec.link.receive() == [
        {"t": "lost", "entries": [["default", entry.decode()]], "fresh": fresh}
    ]
    row = redis.xpending_range(queue.stream, GROUP, "-", "+", 10)[0]
    assert row["consumer"] == b"somebody-else", "and is not taken back"


def test_a_task_that_has_just_been_completed_is_not_lost(
    runner: SyncRunner,
    redis: redis_py.Redis,
    ns: Namespace,
    queue: QueueKeys,
    client: Client,
    worker: SupervisedWorker,
) -> None:
    # Its completion is done, but the reply has not reached the worker: the slot is not free yet.
    client.enqueue("k", {})
    (entry,) = deliver(redis, queue)
    worker.board.claim(0, entry, 0, 1)
    redis.xack(queue.stream, GROUP, entry)
    lease = Heartbeat(ns, [worker], 10.0, GracePeriod(30.0))
    once(runner, lease)
    worker.board.free(0)
    once(runner, lease)
    assert worker.spec.link.receive() == []


def test_a_renewal_ends_the_first_half_of_the_grace_period(
    runner: SyncRunner, ns: Namespace, clock: Clock
) -> None:
    grace = GracePeriod(30.0)
    grace.begin("a test", clock.now)
    once(runner, Heartbeat(ns, [], 10.0, grace, clock))
    assert not grace.is_over(clock.now + 29.0)
    assert grace.is_over(clock.now + 30.0)


# -- unstarted tasks ------------------------------------------------------------------------------------


def test_an_entry_pending_for_a_live_worker_and_not_on_its_board_is_requeued_after_5_s(
    runner: SyncRunner,
    redis: redis_py.Redis,
    ns: Namespace,
    queue: QueueKeys,
    client: Client,
    worker: SupervisedWorker,
    clock: Clock,
) -> None:
    client.enqueue("k", {})
    deliver(redis, queue)
    unstarted = Unstarted(ns, [worker], 1.0, Totals(), clock)
    for moved in (0.0, 2.0, 2.0):
        clock.now += moved
        worker.board.cells[Cell.LOOP_BEAT] = round(clock.now * 1e9)
        once(runner, unstarted)
        assert redis.xpending(queue.stream, GROUP)["pending"] == 1
    clock.now += 1.0
    worker.board.cells[Cell.LOOP_BEAT] = round(clock.now * 1e9)
    once(runner, unstarted)
    assert redis.xpending(queue.stream, GROUP)["pending"] == 0
    assert len(deliver(redis, queue, "another")) == 1


def test_tasks_that_wait_behind_a_blocked_loop_are_requeued_and_running_ones_stay(
    runner: SyncRunner,
    redis: redis_py.Redis,
    ns: Namespace,
    queue: QueueKeys,
    client: Client,
    worker: SupervisedWorker,
    clock: Clock,
) -> None:
    client.enqueue_many([("k", {}), ("k", {})])
    running, waiting = deliver(redis, queue, count=2)
    worker.board.claim(0, running, 0, 1)
    worker.board.start(0, 1, 0)
    worker.board.claim(1, waiting, 0, 1)
    worker.board.cells[Cell.LOOP_BEAT] = round((clock.now - 2.5) * 1e9)
    unstarted = Unstarted(ns, [worker], 1.0, Totals(), clock)
    worker.is_in_process = True  # it may start the task before a command of its supervisor arrives
    assert next(unstarted.run_once(), None) is None
    worker.is_in_process = False
    once(runner, unstarted)
    (row,) = redis.xpending_range(queue.stream, GROUP, "-", "+", 10)
    assert row["message_id"] == running
    assert next(unstarted.run_once(), None) is None, "once is enough"


def test_a_green_worker_keeps_its_unstarted_tasks_until_it_is_certain_to_verify_them(
    runner: SyncRunner,
    redis: redis_py.Redis,
    ns: Namespace,
    queue: QueueKeys,
    client: Client,
    worker: SupervisedWorker,
    clock: Clock,
    tmp_path: Path,
) -> None:
    green = f"{CONFIG}celery: shop:app\nworker_pool: gevent\ngreenlets: true\nconcurrency: 8\n"
    worker.spec = replace(worker.spec, config=parse(green, source="chronos.yaml", base=tmp_path))
    client.enqueue("k", {})
    (waiting,) = deliver(redis, queue)
    worker.board.claim(0, waiting, 0, 1)
    unstarted = Unstarted(ns, [worker], 1.0, Totals(), clock)
    for pause_s, pending in ((2.5, 1), (29.0, 1), (31.0, 0)):
        worker.board.cells[Cell.LOOP_BEAT] = round((clock.now - pause_s) * 1e9)
        once(runner, unstarted)
        assert redis.xpending(queue.stream, GROUP)["pending"] == pending


# -- dead workers -------------------------------------------------------------------------------------------


def test_a_dead_consumer_is_settled_again_and_again_and_deleted_at_the_last(
    runner: SyncRunner, redis: redis_py.Redis, ns: Namespace, queue: QueueKeys, client: Client, clock: Clock
) -> None:
    client.enqueue_many([("k", {}), ("k", {})])
    (entry,) = deliver(redis, queue, "dead")
    dead_workers = DeadWorkers(ns, 30.0, POLICY, Totals(), clock)
    closed: list[str] = []
    dead_workers.add(
        consumer="dead",
        queues=["default"],
        settlement=Settlement("killed", {("default", entry.decode()): Action.REQUEUE}, Action.REQUEUE, {}),
        on_closed=lambda: closed.append("dead"),
    )
    assert requeued_by(runner, dead_workers, redis, queue) == 1
    late = deliver(redis, queue, "dead")  # a fetch that it had sent is executed only now
    assert late
    seen = []
    for _ in range(4):
        assert not closed
        clock.now = dead_workers.due_at
        seen.append(requeued_by(runner, dead_workers, redis, queue))
    assert seen == [1, 0, 0, 0]
    assert clock.now == pytest.approx(1000.0 + 0.05 + 1.0 + 5.0 + 30.0)
    assert closed == ["dead"]
    assert redis.xinfo_consumers(queue.stream, GROUP) == []
    assert dead_workers.open == 0


def test_a_first_settlement_waits_for_no_repeats(
    runner: SyncRunner, redis: redis_py.Redis, ns: Namespace, queue: QueueKeys, client: Client, clock: Clock
) -> None:
    """Where workers died by the hundred the repeats of their settlements took all the time there was, in the
    order in which they were due: the tasks of one that had just died waited for a minute."""
    dead_workers = DeadWorkers(ns, 30.0, POLICY, Totals(), clock)
    for n in range(20):
        dead_workers.add(
            consumer=f"old{n}", queues=["default"], settlement=Settlement("killed", {}, Action.REQUEUE, {})
        )
        once(runner, dead_workers)
    clock.now += 1.0  # all their repeats are due
    client.enqueue("k", {})
    deliver(redis, queue, "new")
    dead_workers.add(
        consumer="new", queues=["default"], settlement=Settlement("killed", {}, Action.REQUEUE, {})
    )
    assert requeued_by(runner, dead_workers, redis, queue) == 1


def test_a_stop_leaves_one_last_settlement(
    runner: SyncRunner, ns: Namespace, queue: QueueKeys, clock: Clock
) -> None:
    dead_workers = DeadWorkers(ns, 30.0, POLICY, Totals(), clock)
    for name in ("a", "b"):
        dead_workers.add(
            consumer=name,
            queues=["default"],
            settlement=Settlement("stopped", {}, Action.REQUEUE_UNCOUNTED, {}),
        )
        if name == "a":
            once(runner, dead_workers)
    dead_workers.finish_early()
    while dead_workers.open:
        clock.now = max(clock.now, dead_workers.due_at)
        once(runner, dead_workers)
    assert clock.now <= 1000.2


def test_a_stop_brings_a_last_settlement_forward_that_is_half_a_minute_away(
    runner: SyncRunner, ns: Namespace, queue: QueueKeys, clock: Clock
) -> None:
    """It had no repeats left to give up, and stayed: every stop within half a minute of a death waited for
    all of shutdown_timeout, and then blamed Redis."""
    dead_workers = DeadWorkers(ns, 30.0, POLICY, Totals(), clock)
    dead_workers.add(
        consumer="a", queues=["default"], settlement=Settlement("killed", {}, Action.REQUEUE, {})
    )
    for _ in range(4):
        clock.now = dead_workers.due_at
        once(runner, dead_workers)
    assert dead_workers.due_at == clock.now + 30.0
    dead_workers.finish_early()
    clock.now = dead_workers.due_at
    once(runner, dead_workers)
    assert clock.now <= 1000.2 + 6.05
    assert dead_workers.open == 0


def make_recoverer(
    queue: QueueKeys,
    clock: Clock,
    *,
    grace: GracePeriod | None = None,
    availability: Availability | None = None,
    own_entries: Callable[[], dict[str, dict[str, str]]] = dict,
) -> Recoverer:
    """One that takes over tasks that are idle for 30 s."""
    return Recoverer(
        Rounds([queue], interval_s=15.0),
        Takeover("r", min_idle_s=30.0, policy=POLICY),
        grace=grace or GracePeriod(30.0),
        availability=availability or Availability(),
        own_entries=own_entries,
        totals=Totals(),
        clock=clock,
    )


def test_an_expired_lease_is_recovered_only_after_the_grace_period_of_its_queue(
    runner: SyncRunner, redis: redis_py.Redis, queue: QueueKeys, client: Client, clock: Clock
) -> None:
    client.enqueue("k", {})
    redis.xclaim(queue.stream, GROUP, "away", 0, deliver(redis, queue, "away"), idle=60_000, justid=True)
    availability = Availability(clock=clock)
    availability.watch([queue], 20.0)
    once(runner, availability)
    recoverer = make_recoverer(queue, clock, availability=availability)

    assert once(runner, recoverer).next_in_s == 10
    assert len(redis.xpending_range(queue.stream, GROUP, "-", "+", 10, "away")) == 1
    clock.now += 10
    once(runner, recoverer)
    assert redis.xpending_range(queue.stream, GROUP, "-", "+", 10, "away") == []


def test_another_hosts_dead_are_recovered_behind_many_live_entries(
    runner: SyncRunner, redis: redis_py.Redis, ns: Namespace, queue: QueueKeys, client: Client, clock: Clock
) -> None:
    # The server looks at ten times COUNT entries per call: without the cursor these are never reached.
    client.enqueue_many([("k", {})] * 1505)
    own = [entry.decode() for entry in deliver(redis, queue, "ours", count=1500)]
    orphans = deliver(redis, queue, "dead", count=5)
    redis.xclaim(queue.stream, GROUP, "dead", 0, orphans, idle=60_000, justid=True)
    recoverer = make_recoverer(queue, clock, own_entries=lambda: {"default": dict.fromkeys(own, "ours")})
    passes = 1
    while once(runner, recoverer).next_in_s is not None:
        passes += 1
    assert redis.xlen(queue.stream) + redis.zcard(queue.retry) == 1505
    assert redis.xpending_range(queue.stream, GROUP, "-", "+", 10, "dead") == []
    assert passes > 1
    assert redis.xpending(queue.stream, GROUP)["pending"] == 1500


def test_own_entries_are_never_recovered_however_old_they_look(
    runner: SyncRunner, redis: redis_py.Redis, queue: QueueKeys, client: Client, clock: Clock
) -> None:
    client.enqueue("k", {})
    (entry,) = deliver(redis, queue, "ours")
    redis.xclaim(queue.stream, GROUP, "ours", 0, [entry], idle=60_000, justid=True)
    recoverer = make_recoverer(queue, clock, own_entries=lambda: {"default": {entry.decode(): "ours"}})
    once(runner, recoverer)
    (row,) = redis.xpending_range(queue.stream, GROUP, "-", "+", 10)
    assert (row["message_id"], row["consumer"]) == (entry, b"ours")


def test_a_jump_of_the_servers_clock_that_nobody_has_noticed_yet_makes_no_task_look_abandoned(
    runner: SyncRunner, redis: redis_py.Redis, ns: Namespace, queue: QueueKeys, client: Client, clock: Clock
) -> None:
    """The clock was looked at once a second; a recoverer that came first took over what live hosts ran."""
    client.enqueue("k", {})
    (entry,) = deliver(redis, queue, "alive")
    grace, renewed = GracePeriod(30.0), []
    grace.wake = lambda: renewed.append(True)
    setup = QueueSetup(ns, [queue], grace, clock)
    setup.is_connection_new = False
    once(runner, setup)
    recoverer = make_recoverer(queue, clock, grace=grace)
    # The server's clock cannot be moved, so all else goes back by a minute: the lease, and our own clock.
    redis.xclaim(queue.stream, GROUP, "alive", 0, [entry], idle=60_000, justid=True)
    clock.now -= 60.0
    once(runner, recoverer)
    (row,) = redis.xpending_range(queue.stream, GROUP, "-", "+", 10)
    assert row["consumer"] == b"alive"
    assert not grace.is_over(clock.now + 29.0)
    assert renewed, "the own leases are renewed at once, before another host takes them for old"


def test_nothing_is_recovered_in_the_grace_period(runner: SyncRunner, queue: QueueKeys, clock: Clock) -> None:
    grace = GracePeriod(30.0)
    grace.begin("a test", clock.now)
    recoverer = make_recoverer(queue, clock, grace=grace)
    assert next(recoverer.run_once(), None) is None, "it sends no command"


def test_a_lock_that_a_go_server_has_shortened_lives_its_full_time_again(
    runner: SyncRunner, redis: redis_py.Redis, queue: QueueKeys, client: Client, clock: Clock
) -> None:
    """It renews the lock of a running task to a minute, and leaves it so when the task waits for its next
    attempt. A second such task was accepted a minute later."""
    recoverer = make_recoverer(queue, clock)
    client.enqueue_many([("k", {"n": n}, {"unique": "1h", "delay": "10m"}) for n in range(250)])
    redis.rename(queue.scheduled, queue.retry)
    locks = list(redis.scan_iter(f"{queue.unique_prefix}*", count=1000))
    for lock in locks:
        redis.pexpire(lock, 50_000)

    redis.xgroup_createconsumer(queue.stream, GROUP, "host-1f2e3d4c-0.1")
    once(runner, recoverer)
    assert max(redis.pttl(lock) for lock in locks) <= 50_000, "without a Go server nothing is looked at"
    redis.xgroup_createconsumer(queue.stream, GROUP, str(uuid.uuid4()))
    once(runner, recoverer)
    assert len(locks) == 250
    assert all(4_100_000 < redis.pttl(lock) <= 4_200_000 for lock in locks)


# -- waiting and finished tasks -----------------------------------------------------------------------------


def test_due_tasks_move_in_batches_until_none_is_due_and_the_next_pass_is_when_the_next_is(
    runner: SyncRunner, redis: redis_py.Redis, queue: QueueKeys, client: Client
) -> None:
    client.enqueue_many([("k", {}, {"delay": 0.001})] * 600)
    client.enqueue("k", {}, delay=3600)
    forwarder = Forwarder([queue], 600, clock=lambda: 0.0)
    time.sleep(0.01)
    waits = [once(runner, forwarder).next_in_s for _ in range(4)]
    assert (redis.xlen(queue.stream), redis.zcard(queue.scheduled)) == (600, 1)
    assert waits == [0.0, None, None, None], "None: after the interval"
    client.enqueue("k", {}, delay=300)
    (wait,) = [once(runner, forwarder).next_in_s]
    assert wait is not None
    assert 200 < wait <= 300


def test_the_janitor_deletes_until_the_limits_are_met(
    runner: SyncRunner, redis: redis_py.Redis, queue: QueueKeys
) -> None:
    now = time.time()
    for number in range(1200):
        redis.hset(queue.task(f"a{number}"), mapping={"msg": "x", "state": 5})
    redis.zadd(queue.archived, {f"a{number}": now - number for number in range(1200)})
    limits = JanitorConfig(interval="1m", archived_retention="10m", max_archived=100, max_completed=0)
    once(runner, Janitor([queue], limits.model_copy(update={"max_archived": 1200}), Totals()))
    assert 100 < redis.zcard(queue.archived) <= 600, "by age"
    once(runner, Janitor([queue], limits, Totals()))
    assert redis.zcard(queue.archived) == 100
    assert redis.exists(*(queue.task(f"a{number}") for number in range(1200))) == 100


# -- the queues -----------------------------------------------------------------------------------------


def test_groups_and_queue_names_are_made_and_made_again(
    runner: SyncRunner, redis: redis_py.Redis, ns: Namespace, clock: Clock
) -> None:
    queues = [ns.queue("a"), ns.queue("b")]
    setup = QueueSetup(ns, queues, GracePeriod(30.0), clock)
    assert not setup.is_ready
    once(runner, setup)
    assert [len(redis.xinfo_groups(queue.stream)) for queue in queues] == [1, 1]
    assert setup.is_ready
    assert redis.smembers(ns.queues) == {b"a", b"b"}
    redis.delete(queues[1].stream)
    once(runner, setup)
    (group,) = redis.xinfo_groups(queues[1].stream)
    assert group["last-delivered-id"] == b"0-0", "what was added meanwhile is delivered"


def test_a_group_that_a_worker_creates_shows_a_loss_only_if_the_queue_has_had_one(runner, ns, clock):
    setup, losses = QueueSetup(ns, [ns.queue("a")], GracePeriod(30.0), clock), []
    setup.on_lost_group = losses.append

    def losses_after(created_at, *queues):
        with closing(Board.create(None, 1, consumer="w", queues=queues)) as board:
            board.cells[Cell.GROUP_CREATED] = round(created_at * 1e9)
            setup.note_created_by(board)
        return losses

    once(runner, setup)
    assert losses_after(clock.now - 1, "a") == [], "the first start"
    assert losses_after(clock.now + 1, "a", "b") == [], "a reload has added a queue"
    assert losses_after(clock.now + 1, "a") == [pytest.approx(clock.now + 1)]


def test_one_queue_whose_key_is_of_another_type_does_not_hold_up_the_others(
    runner: SyncRunner, redis: redis_py.Redis, ns: Namespace, clock: Clock
) -> None:
    good, bad = ns.queue("good"), ns.queue("bad")
    redis.set(bad.stream, "not a stream")
    setup = QueueSetup(ns, [bad, good], GracePeriod(30.0), clock)
    done = once(runner, setup)
    assert set(done.errors) == {"bad"}
    assert redis.xinfo_groups(good.stream)
    assert setup.is_ready, "one queue is enough to start"
    redis.delete(ns.queues)
    redis.set(ns.queues, "no set")
    done = once(runner, setup)
    assert set(done.errors) == {"", "bad"}
    assert setup.write_error == "", "a key of the wrong type is no refusal of all writes"


def test_a_user_that_may_write_nothing_is_refused_until_it_may(
    fresh_server: EmbeddedServer, ns: Namespace, clock: Clock
) -> None:
    with (
        connect(fresh_server.url) as redis,
        contextlib.closing(SyncRunner(fresh_server.url, timeout_s=LONG_S)) as runner,
    ):
        setup = QueueSetup(ns, [ns.queue("a"), ns.queue("b")], GracePeriod(30.0), clock)
        redis.execute_command("ACL", "SETUSER", "default", "-sadd")
        once(runner, setup)
        assert setup.write_error == "", "the queues can be worked on"
        redis.execute_command("ACL", "SETUSER", "default", "-@write")
        once(runner, setup)
        assert setup.write_error.startswith("NOPERM ")
        redis.execute_command("ACL", "SETUSER", "default", "+@write")
        assert not once(runner, setup).errors
        assert setup.write_error == ""


@pytest.mark.parametrize(("drift", "is_over"), [(0.0, True), (40.0, False), (-40.0, False)])
def test_a_jump_of_the_servers_clock_begins_a_grace_period(
    runner: SyncRunner, ns: Namespace, clock: Clock, drift: float, is_over: bool
) -> None:
    # Seen from the other side: the test moves its own clock, and the server's stays.
    grace = GracePeriod(30.0)
    setup = QueueSetup(ns, [ns.queue("a")], grace, clock)
    setup.is_connection_new = False
    once(runner, setup)
    clock.now += drift
    once(runner, setup)
    assert grace.is_over(clock.now) is is_over


def test_slots_of_every_state_are_renewed(
    runner: SyncRunner,
    redis: redis_py.Redis,
    ns: Namespace,
    queue: QueueKeys,
    client: Client,
    worker: SupervisedWorker,
) -> None:
    client.enqueue_many([("k", {})] * 4)
    changes: list[Callable[[int], None]] = [
        lambda index: None,
        lambda index: worker.board.start(index, 1, 0),
        worker.board.succeed,
        worker.board.finish,
    ]
    for index, entry in enumerate(deliver(redis, queue, count=4)):
        worker.board.claim(index, entry, 0, 1)
        changes[index](index)
        redis.xclaim(queue.stream, GROUP, "w", 0, [entry], idle=600_000, justid=True)
    assert {slot.state for slot in worker.board.read()} == set(RowState) - {RowState.FREE}
    once(runner, Heartbeat(ns, [worker], 10.0, GracePeriod(30.0)))
    assert [idle < 600_000 for idle in idle_ms(redis, queue)] == [True] * 4


# -- a part of a cluster --------------------------------------------------------------------------------


@pytest.mark.slow(in_gate=True)
def test_a_queue_of_a_cluster_has_its_own_outages(tmp_path: Path, worker: SupervisedWorker, clock: Clock):
    """One test, because the start of a cluster takes seconds."""
    ns = Namespace("chronos", is_cluster=True)
    with NodeDown(tmp_path).cluster as cluster, closing(sync_runner(cluster.url, timeout_s=LONG_S)) as runner:
        runner.waits_for_stalled_node = True  # a busy machine must not pass for an outage
        node = cluster.primary_of("default")
        other = next(one for one in cluster.primaries if one != node)
        check_grace_periods(runner, node, [ns.queue("default"), ns.queue(cluster.queue_on(other))], clock)
        check_freshness(runner, node, other, ns, worker, clock)
        check_sleeping_queues(runner, node, [ns.queue(cluster.queue_on(node, turn)) for turn in range(6)])


def refuse_writes(node, is_refusing=True):
    node.redis.config_set("min-replicas-to-write", int(is_refusing))


def check_grace_periods(runner, node, queues, clock):
    returns = []
    availability = Availability(lambda: returns.append(clock.now), clock=clock)
    availability.watch(queues, 30.0)

    def after(seconds, *, is_away=False):
        clock.now += seconds
        refuse_writes(node, is_away)
        once(runner, availability)
        assert list(availability.errors) == ["default"] * is_away
        return [availability.grace_left_s(queue.name, clock.now) for queue in queues]

    assert after(0) == [15, 15], "an outage may just have ended"
    assert after(15) == [0, 0]
    assert [after(1, is_away=True), after(1)] == [[30, 0], [0, 0]], "too brief for a lease to expire"
    assert [after(1, is_away=True), after(60, is_away=True), after(1)] == [[30, 0]] * 3
    availability.watch(queues, 30.0)  # a reload
    assert [after(29), after(1)] == [[1, 0], [0, 0]]
    assert len(returns) == 2


def check_sleeping_queues(runner, node, queues):
    availability = Availability(sleeps=lambda *_: True)
    availability.watch(queues, 30.0)
    refuse_writes(node)
    assert [len(once(runner, availability).errors) for _ in range(2)] == [4, 6], "they take turns"


def check_freshness(runner, node, other, ns, worker, clock):
    """An entry that is missing after an outage was recovered by another host, unless the node is new."""
    node.redis.xgroup_create(ns.queue("default").stream, GROUP, "0", mkstream=True)
    node.redis.xadd(ns.queue("default").stream, {"task_id": "a"}, "1-1")
    worker.board.claim(0, b"1-1", 0, 1)
    wait_until(lambda: node.redis.info()["uptime_in_seconds"] >= 2)

    def set_slot(*state):
        node.redis.execute_command("CLUSTER", "SETSLOT", slot_of("default"), *state)

    def is_fresh_after(outage_s, new_node="the same"):
        nodes, grace = ["the same"], GracePeriod(1.0)
        heartbeat = Heartbeat(ns, [worker], 0.3, grace, clock, lambda _: nodes[-1])
        node.redis.xclaim(ns.queue("default").stream, GROUP, "w", 0, ["1-1"], force=True)
        set_slot("MIGRATING", other.id)  # the scripts of Redis 6.2 ignore min-replicas-to-write
        grace.begin("a test", clock.now)
        clock.now += outage_s
        assert once(runner, heartbeat).errors
        assert grace.is_over(clock.now + 1), "the other queues' recovery goes on"
        set_slot("STABLE")
        node.redis.xack(ns.queue("default").stream, GROUP, "1-1")
        nodes.append(new_node)
        once(runner, heartbeat)
        once(runner, heartbeat)
        (order,) = worker.spec.link.receive()
        return order["fresh"]

    assert [is_fresh_after(0.5), is_fresh_after(1.5)] == [True, False]
    assert is_fresh_after(1.5, "its replica")
    assert is_fresh_after(86400), "the node has started since"
