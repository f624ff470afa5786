"""``doctor`` names the data that fills a server, and only the remedy for that data."""

import re
import time
from contextlib import closing

import pytest

from chronosd import Client, State
from chronosd.broker.connection.runners import sync_runner
from chronosd.broker.keys import Namespace
from chronosd.broker.message import encode
from chronosd.broker.server import ServerInfo
from chronosd.broker.tasks.ended import add_ended
from chronosd.config.schema import HistoryConfig
from chronosd.config.shell_text import parts_of
from chronosd.inspector.doctor.examine import examine
from chronosd.inspector.doctor.finding import Expected
from chronosd.inspector.doctor.memory import Data, Usage, check_memory
from tests.support.servers.cluster import Cluster
from tests.support.waiting import LONG_S

PAYLOAD = b'"%s"' % (b"x" * 36_000)
IDS = [f"t{number}" for number in range(120)]
GIB = 2**30


@pytest.mark.parametrize(
    ("used", "maxmemory", "system", "expected"),
    [
        (GIB, 2 * GIB, 64 * GIB, []),
        (int(1.7 * GIB), 2 * GIB, 64 * GIB, [("memory", False)]),
        (2 * GIB, 2 * GIB, 64 * GIB, [("memory", True)]),
        (GIB, 0, 64 * GIB, []),
        (62 * GIB, 0, 64 * GIB, [("memory", True)]),
        (0, 0, 0, []),
    ],
)
def test_a_server_that_fills_up_is_told_of_in_time(
    used: int, maxmemory: int, system: int, expected: list[tuple[str, bool]]
) -> None:
    info = ServerInfo("9.0", "x", 1.0, "noeviction", True, used, maxmemory, system)
    assert [(one.code, one.is_error) for one in check_memory(info, [])] == expected


@pytest.mark.parametrize(("max_memory", "is_advised"), [(0, True), (GIB, False), (4 * GIB, True)])
def test_max_memory_is_advised_unless_it_is_low_enough(max_memory: int, is_advised: bool) -> None:
    info = ServerInfo("9.0", "x", 1.0, "noeviction", True, 2 * GIB, 2 * GIB)
    (finding,) = check_memory(info, [Usage(GIB, Data.DEAD_LETTERS, "q")], max_memory)
    assert ("`janitor: {max_memory: 1536MiB}`" in finding.remedy) == is_advised


def fill(bench, data):
    if data == "history":  # beyond its limit, so that the oldest records are deleted
        for command in add_ended(bench.queue, HistoryConfig(max_size="5MiB"), [b"x" * 250] * 30_000):
            bench.run(command)
    elif data is State.PENDING:
        for task_id in IDS:  # Redis 8.8 counts the arguments of a script as used until Lua collects them
            bench.add(task_id, payload=PAYLOAD)
    else:
        for task_id in IDS:
            message = encode(bench.message(task_id, payload=PAYLOAD), data)
            bench.redis.hset(bench.queue.task(task_id), mapping={"msg": message, "state": int(data)})
            bench.redis.zadd(bench.queue.set_of(data), {task_id: time.time() + 3600})


def used_by(redis):
    return redis.info("memory")["used_memory"]


def finding_when_full(redis, runner, namespace):
    redis.config_set("maxmemory", used_by(redis) // 2)
    (finding,) = [
        found for found in examine(runner, namespace, Expected()).findings if found.code == "memory"
    ]
    return finding


@pytest.mark.parametrize(
    ("data", "named", "command"),
    [
        ("history", "the history", "task erase-history"),
        (State.PENDING, "the backlog", "queue show q"),
        (State.SCHEDULED, "scheduled tasks", "task ls q scheduled"),
        (State.RETRY, "retries", "task ls q retry"),
        (State.ARCHIVED, "dead letters", "queue purge q --state archived"),
        (State.COMPLETED, "completed tasks", "reload"),
    ],
)
def test_the_data_that_fills_a_server_is_named_with_its_size(fresh_bench, data, named, command):
    redis, namespace = fresh_bench.redis, fresh_bench.queue.namespace
    redis.sadd(namespace.queues, "damaged", "q", "unused")
    redis.set(namespace.queue("damaged").retry, "of another type")
    before = used_by(redis)
    fill(fresh_bench, data)
    added_mib = (used_by(redis) - before) / 2**20
    finding = finding_when_full(redis, fresh_bench.runner, namespace)
    (cause,) = finding.problem.split("; ")[1:]
    assert float(re.fullmatch(rf"about (\S+) MiB hold {named}.* queue q", cause)[1]) == pytest.approx(
        added_mib, rel=0.35
    )
    assert command in parts_of(finding.remedy)[1]
    assert ("dead letters" in finding.remedy) is (data is State.ARCHIVED)


def test_a_node_is_filled_by_its_own_queues_or_by_other_data(tmp_path):
    with (
        Cluster(tmp_path) as cluster,
        Client(cluster.url, namespace="n", timeout=LONG_S) as client,
        closing(sync_runner(cluster.url, None, timeout_s=LONG_S)) as runner,
    ):
        busy, other, _ = cluster.primaries
        namespace, queue = Namespace("n", is_cluster=True), cluster.queue_on(busy)
        for _ in IDS:
            client.enqueue("mail", "x" * 36_000, queue=queue, key="acme")
        (cause,) = finding_when_full(other.redis, runner, namespace).problem.split("; ")[1:]
        assert "other data" in cause
        other.redis.config_set("maxmemory", 0)
        assert "the backlog" in finding_when_full(busy.redis, runner, namespace).problem
