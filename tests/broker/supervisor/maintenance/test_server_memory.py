"""A filling server is logged, and `janitor.max_memory` deletes dead letters only where that helps."""

import time
from contextlib import closing

import pytest
import redis as redis_py

from chronosd.broker.connection.runners import sync_runner
from chronosd.broker.keys import Namespace
from chronosd.broker.message import Message, encode
from chronosd.broker.tasks import maintenance
from chronosd.config.schema import JanitorConfig
from chronosd.supervisor.maintenance.counters import Totals
from chronosd.supervisor.maintenance.janitor import Janitor
from chronosd.supervisor.maintenance.server_memory import MemoryState, ServerMemory
from chronosd.task import State
from tests.support.servers.cluster import Cluster
from tests.support.waiting import LONG_S

MIB = 2**20
FILLING = "the server's memory is filling up; a full server refuses new tasks"
KEPT = "other data takes the server beyond janitor.max_memory, so dead letters are kept"
FORBIDDEN = "janitor.max_memory has no effect, because the server forbids INFO"
PAYLOAD = b'"%s"' % (b"x" * 36_000)
"""A dead letter with this payload takes about a twentieth of a MiB."""


class Rig:
    """The loop on some queues, with a clock of its own."""

    def __init__(self, runner, queues, limit=0, max_completed=None, **options):
        self.runner, self.queues, self.now, self.state = runner, queues, 0.0, MemoryState()
        janitor = Janitor(queues, JanitorConfig(max_completed=max_completed), Totals())
        options |= {"node_of": lambda queue: runner.node_of(queue.stream), "clock": lambda: self.now}
        self.work = ServerMemory(queues, limit, janitor, self.state, **options)

    def run(self, after_s=1.0):
        """Runs passes until the loop rests, and returns the errors of the last."""
        self.now += after_s
        while (result := self.runner.drive(self.work.run_once())).next_in_s == 0:
            pass
        return result.errors


def archive(redis, queue, count):
    """Stores dead letters, and returns their ids, the oldest first."""
    ids = [f"t{number:04}".encode() for number in range(count)]
    for number, task_id in enumerate(map(bytes.decode, ids)):
        message = encode(Message(task_id, kind="mail", payload=PAYLOAD, queue=queue.name), State.ARCHIVED)
        redis.hset(queue.task(task_id), mapping={"msg": message, "state": int(State.ARCHIVED)})
        redis.zadd(queue.archived, {task_id: time.time() - count + number})
    return ids


def fill(redis, mib):
    for _ in range(round(mib * 20)):
        redis.rpush("other", b"x" * 48_000)


def used(bench):
    return bench.run(maintenance.read_memory(bench.queue)).used


@pytest.fixture
def logged(capfd):
    """Counts the log lines with an event, since the test began."""
    lines = []

    def count(event):
        lines.extend(capfd.readouterr().err.splitlines())
        return sum(event in line for line in lines)

    return count


def test_each_level_is_logged_once_until_the_share_has_fallen(fresh_bench, logged):
    bench = fresh_bench
    fill(bench.redis, 8)
    rig = Rig(bench.runner, [bench.queue])
    for share, lines in [(0.3, 0), (0.6, 1), (0.6, 1), (0.85, 2), (0.77, 2), (0.85, 2), (0.6, 2), (1.2, 3)]:
        bench.redis.config_set("maxmemory", round(used(bench) / share))
        assert rig.run() == {}
        assert rig.state.share == pytest.approx(share, abs=0.025)
        assert logged(FILLING) == lines


@pytest.mark.parametrize("limit", [0, 100 * MIB])
def test_the_log_advises_the_limit_only_if_there_is_none(fresh_bench, logged, limit):
    fresh_bench.redis.config_set("maxmemory", round(used(fresh_bench) / 0.7))
    Rig(fresh_bench.runner, [fresh_bench.queue], limit).run()
    assert (logged(FILLING), logged("set janitor.max_memory")) == (1, 0 if limit else 1)


def test_without_a_limit_a_full_server_keeps_its_dead_letters(fresh_bench):
    bench = fresh_bench
    ids = archive(bench.redis, bench.queue, 100)
    bench.redis.config_set("maxmemory", used(bench) - MIB)
    Rig(bench.runner, [bench.queue]).run()
    assert bench.redis.zrange(bench.queue.archived, 0, -1) == ids


def test_a_full_server_loses_the_oldest_dead_letters_of_the_largest_queue_and_accepts_tasks(fresh_bench):
    bench, small = fresh_bench, fresh_bench.namespace.queue("small")
    few, ids = archive(bench.redis, small, 20), archive(bench.redis, bench.queue, 200)
    limit = used(bench) - 3 * MIB
    bench.redis.config_set("maxmemory", limit + 2 * MIB)
    with pytest.raises(redis_py.ResponseError, match="maxmemory"):
        bench.redis.set("new", 1)
    bench.redis.script_flush()
    assert Rig(bench.runner, [small, bench.queue], limit).run() == {}
    left = bench.redis.zrange(bench.queue.archived, 0, -1)
    assert 120 < len(left) < 160
    assert left == ids[-len(left) :]
    assert bench.redis.zrange(small.archived, 0, -1) == few
    bench.add("new")


def test_dead_letters_are_kept_if_the_server_would_exceed_the_limit_without_them(fresh_bench, logged):
    bench = fresh_bench
    fill(bench.redis, 6)
    limit = used(bench) - MIB
    ids = archive(bench.redis, bench.queue, 100)
    rig = Rig(bench.runner, [bench.queue], limit)
    assert rig.run() == rig.run() == {}
    assert bench.redis.zrange(bench.queue.archived, 0, -1) == ids
    assert logged(KEPT) == 1


def test_a_growing_backlog_does_not_displace_the_last_quarter_of_the_limit(fresh_bench):
    bench = fresh_bench
    archive(bench.redis, bench.queue, 120)
    limit = used(bench)
    rig = Rig(bench.runner, [bench.queue], limit)
    for _ in range(40):
        fill(bench.redis, 0.25)
        rig.run()
    assert bench.run(maintenance.weigh_archived(bench.queue, 10)).size == pytest.approx(limit / 4, rel=0.1)


def test_it_checks_often_while_a_backlog_may_turn_into_further_dead_letters(fresh_bench, logged):
    bench = fresh_bench
    archive(bench.redis, bench.queue, 100)
    rig = Rig(bench.runner, [bench.queue], used(bench) - MIB)
    rig.run()
    fill(bench.redis, 10)
    assert bench.runner.drive(rig.work.run_once()).next_in_s == 0.2
    assert logged(KEPT) == 1
    rig.now += 60
    assert bench.runner.drive(rig.work.run_once()).next_in_s is None


def test_keys_of_other_types_do_not_protect_the_other_dead_letters(fresh_bench):
    bench, broken = fresh_bench, fresh_bench.namespace.queue("broken")
    bench.redis.set(broken.archived, "foreign")
    archive(bench.redis, bench.queue, 100)
    bench.redis.set(bench.queue.task("t0099"), "foreign")
    Rig(bench.runner, [broken, bench.queue], used(bench) - MIB).run()
    assert 60 < bench.redis.zcard(bench.queue.archived) < 90


def test_a_user_without_info_deletes_nothing_and_is_warned_only_with_a_limit(fresh_bench, logged):
    bench = fresh_bench
    ids = archive(bench.redis, bench.queue, 10)
    bench.redis.execute_command("ACL", "SETUSER", "default", "-info")
    for limit, lines in [(0, 0), (1, 1)]:
        rig = Rig(bench.runner, [bench.queue], limit)
        assert rig.run() == rig.run(60) == {}
        assert (rig.state.share, logged(FORBIDDEN)) == (None, lines)
    assert bench.redis.zrange(bench.queue.archived, 0, -1) == ids
    bench.redis.execute_command("ACL", "SETUSER", "default", "+info")
    rig.run()
    assert rig.state.share is None
    rig.run(60)
    assert rig.state.share > 0


def test_unchanged_queues_cost_no_command_unless_the_alert_fires(fresh_bench):
    bench, changed_at = fresh_bench, 0.0
    rig = Rig(
        bench.runner, [bench.queue], max_completed=0, is_unchanged=lambda name, since: changed_at < since
    )

    def readings(*waits_s):
        bench.redis.config_resetstat()
        for wait_s in waits_s:
            rig.run(wait_s)
        return bench.redis.info("commandstats").get("cmdstat_evalsha", {}).get("calls", 0)

    rig.run()
    assert readings(1, 60, 3600) == 0
    bench.redis.config_set("maxmemory", round(used(bench) / 0.95))
    changed_at = rig.now + 0.5
    assert readings(1, 1, 1) == 1
    bench.redis.config_set("maxmemory", 100 * MIB)
    assert readings(60, 60, 60) == 1
    assert rig.state.share < 0.1


@pytest.mark.slow
def test_on_a_cluster_only_the_node_beyond_the_limit_loses_dead_letters(tmp_path):
    with (
        Cluster(tmp_path) as cluster,
        closing(sync_runner(cluster.url, None, timeout_s=LONG_S)) as runner,
    ):
        roomy, full, _ = cluster.primaries
        namespace = Namespace("n", is_cluster=True)
        queues = [namespace.queue(cluster.queue_on(node)) for node in (roomy, full)]
        archive(roomy.redis, queues[0], 200)
        archive(full.redis, queues[1], 150)
        full.redis.setrange(queues[1].task("other"), 5 * MIB, b"x")  # SET would leave a large query buffer
        limit = runner.run(maintenance.read_memory(queues[1])).used - MIB
        full.redis.config_set("maxmemory", 2 * limit)
        rig = Rig(runner, queues, limit)
        assert rig.run() == {}
        assert roomy.redis.zcard(queues[0].archived) == 200
        assert 100 < full.redis.zcard(queues[1].archived) < 140
        assert rig.state.share == pytest.approx(0.5, abs=0.05)
