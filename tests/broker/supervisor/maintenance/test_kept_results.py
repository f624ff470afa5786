"""Results stay for their retention until the server is short of memory; ``reuse_id=False`` outlasts them."""

import copy
import itertools
import time
from contextlib import closing

import pytest

from chronosd import Client, TaskIdConflict
from chronosd.broker.connection.runners import sync_runner
from chronosd.broker.keys import Namespace
from chronosd.broker.message import Message, encode
from chronosd.broker.tasks import maintenance
from chronosd.broker.tasks.enqueue import NewTask
from chronosd.broker.tasks.options import Flow
from chronosd.broker.tasks.outbox import find_conflict
from chronosd.config.schema import JanitorConfig
from chronosd.supervisor.maintenance import janitor
from chronosd.supervisor.maintenance.counters import Totals
from chronosd.supervisor.maintenance.other_queues import OtherQueues
from chronosd.supervisor.maintenance.server_memory import MemoryState, ServerMemory
from chronosd.task import State
from tests.support.waiting import LONG_S

MIB, DAY = 2**20, 86_400
PAYLOAD = b'"%s"' % (b"x" * 2500)
"""A task with this payload takes about 4 KiB."""
KEPT = 100


@pytest.fixture(autouse=True)
def few_kept(monkeypatch):
    monkeypatch.setattr(janitor, "_KEPT_RESULTS", KEPT)


class Site:
    """A queue whose tasks are kept for a day, and the two loops that delete them."""

    def __init__(self, bench, cgroup_limit=0, **limits):
        self.bench, self.lost, self.now, self._numbers = bench, set(), 0.0, itertools.count()
        config, queues, clock = JanitorConfig(**limits), [bench.queue], lambda: self.now
        self._janitor = janitor.Janitor(queues, config, Totals(), clock=clock, on_results_lost=self.lost.add)
        others = OtherQueues(bench.namespace, queues, has_own_limit=config.max_completed is not None)
        options = {"node_of": lambda _: 1, "cgroup_limit": cgroup_limit, "clock": clock, "others": others}
        self._memory = ServerMemory(queues, config.max_memory, self._janitor, MemoryState(), **options)

    def end(self, count, state=State.COMPLETED):
        """Stores ended tasks, which raises if the server is full. Returns their ids."""
        queue, ids = self.bench.queue, [f"t{next(self._numbers):05}" for _ in range(count)]
        with self.bench.redis.pipeline(transaction=False) as pipe:
            for task_id in ids:
                message = Message(task_id, kind="k", payload=PAYLOAD, queue=queue.name, retention=DAY)
                pipe.hset(queue.task(task_id), mapping={"msg": encode(message, state), "state": int(state)})
                pipe.zadd(queue.set_of(state), {task_id: time.time() + DAY * (state is State.COMPLETED)})
            pipe.execute()
        return ids

    def run_for_a_second(self):
        self.now += 1
        for work in (self._memory, self._janitor):
            while (result := self.bench.runner.drive(work.run_once())).next_in_s == 0:
                pass
            assert not result.errors

    def results(self):
        return [task_id.decode() for task_id in self.bench.redis.zrange(self.bench.queue.completed, 0, -1)]

    def used(self):
        return self.bench.run(maintenance.read_memory(self.bench.queue)).used


def test_with_memory_to_spare_all_results_stay(fresh_bench):
    site = Site(fresh_bench)
    ids = site.end(700)
    site.run_for_a_second()
    assert (site.results(), site.lost) == (ids, set())


@pytest.mark.parametrize(("maxmemory", "cgroup_limit"), [(20 * MIB, MIB), (0, 56 * MIB)])
def test_a_busy_site_loses_only_as_many_results_as_the_memory_requires(fresh_bench, maxmemory, cgroup_limit):
    """Both limits leave 14 MiB, and the site produces twice as much."""
    fresh_bench.redis.config_set("maxmemory", maxmemory)
    site, ids = Site(fresh_bench, cgroup_limit), []
    for _ in range(14):
        ids += site.end(500)
        site.run_for_a_second()
        assert site.used() < 14.5 * MIB
    assert site.used() > 8 * MIB
    assert site.results() == ids[-len(site.results()) :]
    assert site.lost == {fresh_bench.queue.name}


@pytest.mark.parametrize("busy_limit", [None, 0])
@pytest.mark.parametrize(("idle_limits", "kept"), [([None], KEPT), ([0], 700), ([0, None], KEPT)])
def test_an_idle_daemons_results_make_room_unless_it_has_a_limit(fresh_bench, busy_limit, idle_limits, kept):
    other = copy.copy(fresh_bench)
    other.queue = fresh_bench.namespace.queue("idle")
    other.redis.sadd(other.namespace.queues, "idle")
    for limit in idle_limits:
        idle = Site(other, max_completed=limit)
        idle.run_for_a_second()
    ids = idle.end(700)
    busy = Site(fresh_bench, cgroup_limit=MIB, max_completed=busy_limit)
    busy.run_for_a_second()
    assert (idle.results(), busy.lost) == (ids[-kept:], {"idle"} if kept < 700 else set())


def test_the_machine_counts_if_its_cgroup_is_larger(fresh_bench):
    memory = fresh_bench.run(maintenance.read_memory(fresh_bench.queue, 2**63 - 4096))
    assert memory.capacity == fresh_bench.redis.info("memory")["total_system_memory"]


def test_without_info_the_fixed_limit_applies_every_second(fresh_bench):
    fresh_bench.redis.execute_command("ACL", "SETUSER", "default", "-info")
    site = Site(fresh_bench)
    for _ in range(3):
        ids = site.end(700)
        site.run_for_a_second()
        assert site.results() == ids[-KEPT:]
    assert site.lost == {fresh_bench.queue.name}


@pytest.mark.parametrize(("limit", "kept"), [(None, KEPT), (0, 700), (150, 150)])
def test_an_explicit_limit_replaces_the_rule_and_is_not_an_incident(fresh_bench, limit, kept):
    site = Site(fresh_bench, cgroup_limit=MIB, max_completed=limit)
    ids = site.end(700)
    site.run_for_a_second()
    assert (site.results(), bool(site.lost)) == (ids[-kept:], limit is None)


def test_results_do_not_displace_dead_letters(fresh_bench):
    site = Site(fresh_bench)
    site.end(700, State.ARCHIVED)
    site.end(KEPT)
    limit = site.used() + MIB // 2
    site.end(400)
    Site(fresh_bench, max_memory=limit).run_for_a_second()
    assert KEPT <= len(site.results()) < KEPT + 400
    assert fresh_bench.redis.zcard(fresh_bench.queue.archived) == 700


def check_that_an_id_outlasts_its_result(url, redis_of, namespace, make_full=lambda is_full: None):
    with (
        Client(url, namespace=namespace.prefix, timeout=LONG_S) as client,
        closing(sync_runner(url, None, timeout_s=LONG_S)) as runner,
    ):
        queue, expiry = namespace.queue("default"), int(time.time()) + DAY
        redis = redis_of(queue)
        for number, (task_id, reuse_id) in enumerate([("once", False), ("plain", True), ("new", True)]):
            client.enqueue("k", task_id=task_id, reuse_id=reuse_id, retention=DAY)
            redis.hset(queue.task(task_id), "state", int(State.COMPLETED))
            redis.zadd(queue.completed, {task_id: expiry + number})
        assert redis.ttl(queue.task("once")) == -1, "a rerun would inherit an expiry"
        make_full(True)
        assert runner.run(maintenance.trim(queue, State.COMPLETED, 0, 1)).over == 2
        make_full(False)

        (mark,) = redis.keys(f"{namespace.prefix}:*used:*")
        assert DAY - LONG_S < redis.ttl(mark) <= DAY
        with pytest.raises(TaskIdConflict):
            client.enqueue("k", task_id="once", reuse_id=False, retention=DAY)
        in_transaction = NewTask("once", b"{}", is_custom=True, flow=Flow(no_reuse=True))
        assert runner.run(find_conflict(queue, in_transaction)) == "conflict"
        client.enqueue("k", task_id="plain", reuse_id=False, retention=DAY)
        client.enqueue("k", task_id="once")


def test_an_id_outlasts_its_result_even_on_a_full_server(fresh_server, fresh_bench):
    def make_full(is_full):
        fresh_bench.redis.config_set("maxmemory", int(is_full))

    check_that_an_id_outlasts_its_result(
        fresh_server.url, lambda _: fresh_bench.redis, Namespace("n"), make_full
    )


@pytest.mark.slow
def test_an_id_outlasts_its_result_on_a_cluster(cluster, namespace):
    def redis_of(queue):
        return cluster.owner_of(queue.stream).redis

    check_that_an_id_outlasts_its_result(cluster.url, redis_of, Namespace(namespace, is_cluster=True))
