"""Queues sleep until the server reports a write. The test moves the supervisor's clock."""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from chronosd.broker.commands import BATCH, redis_command
from chronosd.broker.connection.runners import sync_runner
from chronosd.broker.connection.target import is_cluster
from chronosd.broker.keys import GROUP, Namespace
from chronosd.broker.tasks import consume
from chronosd.broker.tasks.next_work import next_work
from chronosd.config.load import parse
from chronosd.config.schema import JanitorConfig
from chronosd.errors import BrokerError
from chronosd.supervisor.maintenance.jobs import MaintenanceJobs
from chronosd.supervisor.maintenance.queue_metrics import QueueMetrics, Unserved
from chronosd.supervisor.maintenance.sleep import SWEEP_S, Sleep
from chronosd.supervisor.maintenance.stored_schedules import StoredSchedules
from chronosd.supervisor.selector import Selector
from tests.support.processes import paused
from tests.support.queues.passes import run_pass
from tests.support.servers.cluster import Cluster
from tests.support.servers.notification_filter import NotificationFilter
from tests.support.servers.plain_client import connect
from tests.support.servers.tls import CERTIFICATE, TlsEnd
from tests.support.waiting import LONG_S, wait_until

DAY_S = 86_400


class Supervisor:
    """The part of a supervisor that `Sleep` needs. No time passes while a reply is awaited."""

    def __init__(self, url: str, namespace: str, names: tuple[str, ...]) -> None:
        self.now = 1000.0
        self.ns = Namespace(namespace, is_cluster(url))
        self.names = names
        self.orders: list[dict[str, Any]] = []
        self.indexed: set[str] = set()
        self.wakes = 0
        queues = ", ".join(f"{name}: {'{max_in_flight: 1}' if name == 'limited' else 1}" for name in names)
        text = f"redis: redis://localhost\nqueues: {{{queues}}}\nhandlers: {{k: app:f}}\n"
        self.config = parse(text, source="chronos.yaml", base=Path())
        self.sleep = Sleep(
            self.ns,
            self.config,
            on_wake=self._count_wake,
            on_index=self.indexed.add,
            tell_workers=self.orders.append,
            clock=self._clock,
        )
        self.runner, self.selector = sync_runner(url, timeout_s=LONG_S), Selector()
        self.sleep.attach(self.selector, lambda: self.runner)

    def _clock(self) -> float:
        self.now += 1e-6
        return self.now

    def _count_wake(self) -> None:
        self.wakes += 1

    def close(self) -> None:
        self.sleep.stop()
        self.selector.close()
        self.runner.close()

    @property
    def asleep(self) -> set[str]:
        return set(self.sleep.document()["asleep"])

    def read(self) -> None:
        self.selector.dispatch(self.selector.wait(0.005))

    def tick(self, seconds: float = 0.5) -> None:
        self.now += seconds
        self.sleep.tick(self.now)

    def step(self, seconds: float = 0.5, *, silent_port: int = 0) -> None:
        """One check, and all replies to it."""

        def is_answered() -> bool:
            self.read()
            connections = filter(None, (node.connection for node in self.sleep._nodes.values()))
            return not any(
                one._expected for one in connections if one.server[1] != silent_port or not silent_port
            )

        self.tick(seconds)
        wait_until(is_answered)

    def fall_asleep(self, *names: str) -> None:
        def all_sleep() -> bool:
            with suppress(BrokerError):
                self.runner.run_many([consume.create_group(self.ns.queue(name)) for name in self.names])
            self.step()
            return self.asleep.issuperset(names or self.names)

        wait_until(all_sleep)

    def wait_woken(self, *names: str) -> None:
        """Only a notification can do this: the clock stands still."""
        wait_until(lambda: self.read() or self.asleep.isdisjoint(names))

    def add_task(self, name: str) -> bytes:
        """Returns its entry once the notification has come."""
        assert self.sleep.is_unchanged(name)
        entry = self.runner.run(redis_command("XADD", self.ns.queue(name).stream, "*", "task_id", "t"))
        wait_until(lambda: self.read() or not self.sleep.is_unchanged(name))
        return entry

    def wait_refused(self) -> str:
        def is_refused() -> bool:
            self.runner.run_many([consume.create_group(self.ns.queue(name)) for name in self.names])
            self.step()
            return bool(self.sleep.document()["refused"])

        wait_until(is_refused)
        return str(self.sleep.document()["error"])


@pytest.fixture
def start(redis_url: str, namespace: str) -> Iterator[Callable[..., Supervisor]]:
    with ExitStack() as stack:

        def make(url: str = redis_url, names: tuple[str, ...] = ("a", "b")) -> Supervisor:
            supervisor = Supervisor(url, namespace, names)
            stack.callback(supervisor.close)
            return supervisor

        yield make


# ---- the question -------------------------------------------------------------------------------------


@pytest.fixture
def work_in_s(runner, ns) -> Callable[..., float]:
    runner.run(consume.create_group(ns.queue("a")))
    return lambda **limits: runner.run(next_work([ns.queue("a")], JanitorConfig(**limits)))[0].in_s


@pytest.mark.parametrize("name", ["scheduled", "retry", "due"])
def test_the_next_work_is_the_earliest_member_of_a_timed_set(work_in_s, redis, ns, name):
    key = getattr(ns.queue("a"), name)
    redis.zadd(key, {"unreadable": float("inf")})
    if name == "due":  # another daemon may be able to read it
        assert work_in_s() == 0
        redis.delete(key)
    assert work_in_s() == pytest.approx(DAY_S, abs=1)
    redis.zadd(key, {"later": time.time() + 9000, "next": time.time() + 5000})
    assert 4000 < work_in_s() <= 5000
    redis.zadd(key, {"overdue": float("-inf")})
    assert work_in_s() == 0


@pytest.mark.parametrize(
    "write",
    [
        lambda redis, queue: redis.xadd(queue.stream, {"task_id": "t"}),
        lambda redis, queue: redis.xadd(queue.follow_ups, {"a": "b"}),
        lambda redis, queue: redis.sadd(queue.failed, "t"),
        lambda redis, queue: redis.zadd(queue.cancelled, {"t": 0}),
        lambda redis, queue: redis.xgroup_destroy(queue.stream, GROUP),
        lambda redis, queue: redis.delete(queue.stream),
        lambda redis, queue: redis.set(queue.retry, "of the wrong type"),
        lambda redis, queue: (
            entry := redis.xadd(queue.stream, {"task_id": "t"}),
            redis.xreadgroup(GROUP, "c", {queue.stream: ">"}),
            redis.xdel(queue.stream, entry),
        ),
    ],
    ids=["task", "follow-up", "failed", "cancelled", "no group", "no stream", "wrong type", "only pending"],
)
def test_a_queue_has_work_now(work_in_s, redis, ns, write):
    assert work_in_s() == DAY_S
    write(redis, ns.queue("a"))
    assert work_in_s() == 0


def test_a_full_batch_of_finished_tasks_is_work_when_it_expires_or_exceeds_a_limit(work_in_s, redis, ns):
    queue, now = ns.queue("a"), time.time()
    redis.zadd(queue.archived, {str(i): now for i in range(BATCH + 1)})
    assert work_in_s(archived_retention=0, max_archived=2) == pytest.approx(DAY_S, abs=1)
    assert work_in_s(max_archived=1) == 0
    assert 6000 < work_in_s(archived_retention="2h") <= 7200
    redis.zadd(queue.completed, {str(i): now + 3000 for i in range(BATCH - 1)})
    assert work_in_s() == pytest.approx(DAY_S, abs=1)
    redis.zadd(queue.completed, {"last": now + 5000})
    assert 4000 < work_in_s() <= 5000


# ---- notifications ------------------------------------------------------------------------------------


def test_a_write_by_any_program_wakes_its_queue_and_no_other(start, redis):
    supervisor = start()
    queue = supervisor.ns.queue("a")
    zsets = (queue.scheduled, queue.retry, queue.due, queue.cancelled, queue.paused_keys)
    writes = [("ZADD", key, 0, "t") for key in zsets]
    writes += [("XADD", queue.follow_ups, "*", "task_id", "t")]
    writes += [("SADD", queue.failed, "t"), ("HSET", queue.overrides, "k", "{}")]
    for words in writes:
        supervisor.fall_asleep()
        redis.execute_command(*words)
        supervisor.wait_woken("a")
        assert supervisor.asleep == {"b"}
        redis.delete(words[1])
    assert supervisor.wakes == len(writes)
    assert not redis.exists(queue.probe, supervisor.ns.queue("b").probe)


def test_a_reply_does_not_hide_a_write_that_follows_the_question(start, redis):
    """A queue may wake while the reply is on its way, or the notification may follow the reply at once."""
    supervisor = start()
    queue = supervisor.ns.queue("a")
    supervisor.fall_asleep()
    redis.zadd(queue.scheduled, {"far": time.time() + 9000})
    supervisor.wait_woken("a")
    supervisor.tick()
    (node,) = supervisor.sleep._nodes.values()
    assert node.connection._expected
    supervisor.sleep._notice(queue.stream)
    supervisor.step(0)
    assert supervisor.asleep == {"b"}
    supervisor.tick()
    wait_until(lambda: supervisor.selector.wait(0.01))  # the reply says that it may sleep
    redis.zadd(queue.retry, {"t": 0})
    supervisor.step(0)
    supervisor.wait_woken("a")


def test_a_queue_wakes_before_its_task_is_due(start, redis):
    supervisor = start()
    supervisor.fall_asleep()
    redis.zadd(supervisor.ns.queue("a").retry, {"t": time.time() + 5000})
    supervisor.wait_woken("a")
    supervisor.fall_asleep()
    supervisor.tick(4999.6)
    assert supervisor.asleep == {"b"}


def test_a_jump_of_the_servers_clock_has_the_sleeping_queues_asked_again(start, redis_url, redis):
    with NotificationFilter(redis_url, is_dropping=False) as proxy:
        supervisor = start(proxy.url)
        supervisor.sleep.note_clock(0.0)
        supervisor.fall_asleep()
        proxy.is_dropping = True
        redis.zadd(supervisor.ns.queue("a").retry, {"t": 0})  # as if the clock had passed its score
        supervisor.sleep.note_clock(0.1)
        supervisor.step()
        assert supervisor.asleep == {"a", "b"}
        supervisor.sleep.note_clock(3600.0)
        supervisor.step()
        assert supervisor.asleep == {"b"}


def test_new_limits_wake_a_queue_and_their_renewal_does_not(start, redis):
    supervisor = start()
    flow = supervisor.ns.queue("a").flow
    for limits in ("old", "new"):
        supervisor.fall_asleep()
        wakes = supervisor.wakes
        redis.hset(flow, "limits", limits)
        wait_until(lambda wakes=wakes: supervisor.step() or supervisor.wakes > wakes)
    supervisor.fall_asleep()
    redis.hset(flow, "renewed_at", 1)
    for _ in range(4):
        supervisor.step()
    assert (supervisor.wakes, supervisor.asleep, supervisor.indexed) == (2, {"a", "b"}, {"a"})


def test_a_sleeping_queue_is_empty_only_while_it_has_no_finished_task(start, redis):
    supervisor = start()
    assert not supervisor.sleep.is_empty("a")
    supervisor.fall_asleep()
    assert supervisor.sleep.is_empty("a")
    redis.zadd(supervisor.ns.queue("a").archived, {"t": time.time()})
    wait_until(lambda: supervisor.step() or not supervisor.sleep.is_empty("a"))
    assert (supervisor.wakes, supervisor.sleep.is_empty("b")) == (0, True)


def test_workers_hear_of_every_queue_that_has_woken(start, redis):
    supervisor = start()
    supervisor.fall_asleep()
    supervisor.step()
    assert supervisor.orders[-1]["queues"] == []
    redis.zadd(supervisor.ns.queue("a").retry, {"t": 0})
    supervisor.wait_woken("a")
    supervisor.tick(0.06)
    assert supervisor.orders[-1]["queues"] == ["a"]
    supervisor.sleep.stop()
    supervisor.tick()
    assert supervisor.orders[-1]["queues"] is None
    assert [order["number"] for order in supervisor.orders] == list(range(1, len(supervisor.orders) + 1))


def test_a_thousand_queues_sleep_and_wake_over_tls(start, redis_url):
    names = tuple(f"q{i}" for i in range(1000))
    with TlsEnd(redis_url) as end:
        supervisor = start(end.url(f"ssl_ca_certs={CERTIFICATE}"), names)
        supervisor.fall_asleep()
        writes = [
            redis_command("XADD", supervisor.ns.queue(name).stream, "*", "task_id", "t") for name in names[1:]
        ]
        supervisor.runner.run_many(writes)
        supervisor.wait_woken(*names[1:])
        assert supervisor.asleep == {"q0"}
        supervisor.runner.run_many([redis_command("DEL", supervisor.ns.queue(name).stream) for name in names])


# ---- tasks that are left to the workers -----------------------------------------------------------------


def test_tasks_that_end_before_the_next_check_wake_nothing_but_outdate_the_metrics(start, redis, ns):
    supervisor = start()
    supervisor.fall_asleep()
    for name in "aab":
        supervisor.step()
        since = supervisor.now
        redis.xdel(ns.queue(name).stream, supervisor.add_task(name))
        supervisor.step()
        assert (supervisor.wakes, supervisor.asleep) == (0, {"a", "b"})
        assert not supervisor.sleep.all_sleep(since)


def test_a_task_that_the_next_check_still_finds_wakes_its_queue(start):
    supervisor = start()
    supervisor.fall_asleep()
    supervisor.add_task("a")
    assert supervisor.asleep == {"a", "b"}
    supervisor.step()
    assert supervisor.asleep == {"b"}


@pytest.mark.parametrize("name", ["limited", "indexed"])
def test_a_task_that_no_blocking_read_may_deliver_wakes_its_queue_at_once(start, redis, ns, name):
    redis.hset(ns.queue("indexed").flow, "renewed_at", 1)
    supervisor = start(names=(name, "b"))
    supervisor.fall_asleep()
    supervisor.add_task(name)
    assert supervisor.asleep == {"b"}


@pytest.mark.parametrize("order", [1, -1], ids=["task first", "index first"])
def test_a_task_that_comes_with_a_new_index_wakes_its_queue_at_once(start, redis, ns, order):
    supervisor, queue = start(), ns.queue("a")
    supervisor.fall_asleep()
    for words in [("XADD", queue.stream, "*", "task_id", "t"), ("HSET", queue.flow, "renewed_at", 1)][
        ::order
    ]:
        redis.execute_command(*words)
    supervisor.wait_woken("a")
    assert supervisor.asleep == {"b"}


@pytest.mark.parametrize("is_checked", [True, False])
def test_a_task_wakes_its_queue_at_once_while_another_queue_has_work(start, is_checked):
    supervisor = start(names=("a", "b", "c"))
    supervisor.fall_asleep()
    supervisor.add_task("a")
    if is_checked:
        supervisor.step()
    supervisor.add_task("b")
    assert supervisor.asleep == {"c"}


# ---- faults -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fault", ["flush", "kill", "restart"])
def test_all_queues_wake_at_a_fault_and_sleep_again_afterwards(start, fresh_server, fault):
    supervisor = start(fresh_server.url)
    supervisor.fall_asleep()
    if fault == "restart":
        fresh_server.kill()
        fresh_server.start()
    with connect(fresh_server.url) as admin:
        if fault != "restart":
            admin.flushall() if fault == "flush" else admin.client_kill_filter(_type="normal")
        supervisor.wait_woken("a", "b")
        admin.script_flush()
        supervisor.fall_asleep()
        admin.zadd(supervisor.ns.queue("a").retry, {"t": 0})
    supervisor.wait_woken("a")
    assert supervisor.sleep.document() == {"asleep": ["b"], "error": "", "refused": False}


@pytest.mark.parametrize("mode", ["swallow", "half-open", "mute"])
def test_all_queues_wake_if_replies_are_lost(start, proxy, mode):
    supervisor = start(proxy.url)
    supervisor.fall_asleep()
    proxy.mode = mode
    for _ in range(7):
        supervisor.runner.close()  # as after a failed call, so that no new connection is attempted
        supervisor.tick()
    assert supervisor.sleep.document() == {"asleep": [], "error": "timed out", "refused": False}
    proxy.mode = "pass"
    supervisor.fall_asleep()


def test_no_queue_sleeps_without_the_right_to_track(start, fresh_server):
    with connect(fresh_server.url) as admin:
        admin.execute_command("ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all", "-client")
        supervisor = start(fresh_server.url.replace("unix://", "unix://app:secret@"))
        assert supervisor.wait_refused().startswith("NOPERM")
        assert not supervisor.orders
        admin.execute_command("ACL", "SETUSER", "app", "+client|tracking")
    supervisor.fall_asleep()
    assert not supervisor.sleep.document()["refused"]


def test_no_queue_sleeps_behind_a_proxy_that_sends_no_notifications(start, redis_url):
    with NotificationFilter(redis_url) as proxy:
        supervisor = start(proxy.url)
        assert "no notification arrives" in supervisor.wait_refused()
        assert not supervisor.orders


def test_the_sweep_finds_work_whose_notification_was_lost(start, redis_url, redis):
    names = tuple(f"q{i}" for i in range(300))
    with NotificationFilter(redis_url, is_dropping=False) as proxy:
        supervisor = start(proxy.url, names)
        redis.zadd(supervisor.ns.queue("q299").scheduled, {"far": time.time() + 9000})
        supervisor.fall_asleep()
        proxy.is_dropping = True
        redis.zadd(supervisor.ns.queue("q299").scheduled, {"due": 0})
        wait_until(lambda: proxy.dropped)
        proxy.is_dropping = False
        supervisor.step()
        assert len(supervisor.asleep) == 300
        supervisor.step(SWEEP_S)
        assert supervisor.asleep == set(names[:-1])

        proxy.is_dropping = True  # for good, which the next proof shows
        supervisor.step(SWEEP_S)
        supervisor.step(2)
        assert not supervisor.asleep


def test_a_maintenance_job_that_has_failed_is_retried_while_its_queue_sleeps(runner, redis, ns):
    """Otherwise its error would stay in the status until the queue wakes."""
    queue, asleep = ns.queue("a"), set()
    jobs = MaintenanceJobs(
        lambda: None, stored=StoredSchedules(), sleeps=lambda name, since=0: name in asleep
    )
    redis.set(queue.due, "of the wrong type")
    jobs.note(queue, "due")
    assert runner.drive(jobs.run_once()).errors
    redis.delete(queue.due)
    asleep.add("a")
    wait_until(lambda: not runner.drive(jobs.run_once()).errors)


# ---- a cluster ----------------------------------------------------------------------------------------


def test_each_primary_of_a_cluster_is_proved_and_fails_alone(start, tmp_path):
    with ExitStack() as stack:
        proxies: list[NotificationFilter] = []

        def before(url: str) -> int:
            proxies.append(stack.enter_context(NotificationFilter(url, is_dropping=len(proxies) == 2)))
            return proxies[-1].port

        cluster = stack.enter_context(Cluster(tmp_path, before=before))
        good, silent, unproved = names = tuple(cluster.queue_on(node) for node in cluster.primaries)
        supervisor = start(cluster.url, names)
        supervisor.wait_refused()
        assert supervisor.asleep == {good, silent}

        proxies[2].is_dropping = False
        supervisor.fall_asleep()
        with paused(cluster.primaries[1].server.pid):
            while silent in supervisor.asleep:
                supervisor.step(silent_port=proxies[1].port)
            assert (supervisor.asleep, supervisor.wakes) == ({good, unproved}, 1)
        supervisor.fall_asleep()


def test_a_queue_follows_its_slot_to_another_node(start, tmp_path):
    with Cluster(tmp_path) as cluster:
        source, target, _ = cluster.primaries
        stays, moves = names = cluster.queue_on(source), cluster.queue_on(source, 1)
        supervisor = start(cluster.url, names)
        supervisor.fall_asleep()
        stream = supervisor.ns.queue(moves).stream
        cluster.move_slot(stream, target)
        supervisor.wait_woken(moves)
        supervisor.fall_asleep()
        target.redis.xadd(stream, {"task_id": "t"})
        supervisor.wait_woken(moves)
        assert supervisor.asleep == {stays}


def test_the_counts_of_a_sleeping_queue_are_kept_until_it_is_written(start, redis, ns):
    supervisor, pauses = start(), set()
    is_unchanged = supervisor.sleep.is_unchanged
    metrics = QueueMetrics(
        ns, "ab", True, Unserved(), supervisor._clock, is_unchanged, lambda: frozenset(pauses)
    )

    def read():
        """The number of commands, and the counts of the first queue."""
        return len(run_pass(supervisor.runner, metrics)[1]), metrics.queues[0].stats

    supervisor.fall_asleep()
    assert [read()[0], read()[0]] == [5, 1]
    pauses.add("a")
    assert read()[1].paused
    for count in (1, 2):  # neither wakes the queue, and the second is not reported
        redis.zadd(ns.queue("a").archived, {str(count): time.time()})
        wait_until(lambda: supervisor.read() or not is_unchanged("a"))
        assert read()[1].archived == count
    redis.delete(ns.queue("a").archived)
    supervisor.step()
    assert read()[1].archived == 0
    assert read()[0] == 1
    redis.zadd(ns.queue("a").scheduled, {"later": time.time() + 9000})
    supervisor.wait_woken("a")
    supervisor.fall_asleep()
    commands, stats = read()
    assert (commands, stats.scheduled) == (3, 1)


def test_all_queues_have_slept_only_since_the_last_one_fell_asleep(start, redis, ns):
    supervisor = start()
    supervisor.fall_asleep()
    supervisor.step()
    since = supervisor.now
    assert supervisor.sleep.all_sleep(since)
    redis.zadd(ns.queue("a").scheduled, {"later": time.time() + 9000})
    supervisor.wait_woken("a")
    assert not supervisor.sleep.all_sleep(since)
    supervisor.fall_asleep()
    assert not supervisor.sleep.all_sleep(since)
