"""Clients, the Inspector and commands on a real cluster, with a queue on each primary."""

import asyncio
import sqlite3
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from chronosd import (
    AsyncClient,
    BrokerUnavailable,
    Client,
    DuplicateTask,
    Group,
    Inspector,
    State,
    TaskIdConflict,
    TaskRemoved,
)
from chronosd.broker.commands import BATCH
from chronosd.broker.tasks.maintenance import trim
from chronosd.broker.tasks.output import Head
from chronosd.broker.tasks.steps import OUTPUT_NOTE
from chronosd.cli.main import main
from chronosd.client.draft import TaskInfo
from chronosd.client.outbox.relay import Relay
from chronosd.client.outbox.table import DDL
from chronosd.contrib.outbox import Outbox
from tests.support.processes import paused
from tests.support.servers.cluster import Cluster
from tests.support.servers.tls import CERTIFICATE, TlsEnd
from tests.support.waiting import LONG_S, PROMPT_S, wait_until


@pytest.fixture
def client_url(cluster: Cluster) -> str:
    return cluster.url


@pytest.fixture
def queues(cluster: Cluster) -> list[str]:
    return sorted(cluster.queue_on(node) for node in cluster.primaries)


def test_tasks_are_enqueued_into_queues_of_all_nodes(
    client: Client, inspector: Inspector, queues: list[str]
) -> None:
    found = client.enqueue_many([("k", {"i": i}, {"queue": queues[i % 3]}) for i in range(30)])
    assert len({info.id for info in found}) == 30
    client.enqueue("k", {}, queue=queues[0], delay="1h")
    assert inspector.queue_names() == tuple(queues)
    assert [one.pending for one in inspector.stats_of(queues)] == [10, 10, 10]
    assert [one.scheduled for one in inspector.stats_of(queues)] == [1, 0, 0]


def test_an_id_that_must_not_be_reused_conflicts_on_all_nodes(client: Client, queues: list[str]) -> None:
    options = {"task_id": "{a}", "retention": "1h", "reuse_id": False}
    with pytest.raises(TaskIdConflict, match=r"stored tasks.*\(tasks enqueued: 3\)"):
        client.enqueue_many([("k", {}, {"queue": queue, **options}) for queue in queues * 2])


def test_debounced_calls_with_a_key_are_merged_on_all_nodes(client: Client, queues: list[str]) -> None:
    options = {"key": "{a}", "priority": 1, "expires": "2h", "debounce": "1h", "debounce_key": "{b}"}
    found = client.enqueue_many([("k", i, {"queue": queues[i % 3], **options}) for i in range(30)])
    assert found == found[:3] * 10


def test_tasks_of_an_outbox_are_enqueued_into_queues_of_all_nodes_once(
    client: Client, inspector: Inspector, queues: list[str], tmp_path: Path
) -> None:
    connection = sqlite3.connect(tmp_path / "shop.db")
    connection.execute(DDL["sqlite"])
    outbox = Outbox(client)
    tasks = [outbox.add(connection.cursor(), "k", queue=name) for name in queues * 2]
    connection.commit()
    outbox.send(tasks[:3])
    relay = Relay(client, lambda: sqlite3.connect(tmp_path / "shop.db"), after_s=-60)
    passed = relay.run_once()
    relay.close()
    connection.close()
    assert passed is not None
    assert (passed.deleted, passed.sent) == (6, 3)
    assert [one.pending for one in inspector.stats_of(queues)] == [2, 2, 2]


def test_a_silent_node_does_not_hold_up_the_tasks_of_an_outbox_for_other_nodes(
    cluster: Cluster, namespace: str, inspector: Inspector, queues: list[str], tmp_path: Path
) -> None:
    """The relay gave up at the first of them, and began with the same rows again."""
    silent, other = queues[:2]
    with (
        Client(cluster.url, namespace=namespace, timeout="500ms") as client,
        closing(sqlite3.connect(tmp_path / "shop.db")) as connection,
    ):
        connection.execute(DDL["sqlite"])
        for queue in [silent] * (BATCH + 1) + [other]:
            Outbox(client).add(connection.cursor(), "k", queue=queue)
        connection.commit()
        client.enqueue("k", queue=other)
        relay = Relay(client, lambda: sqlite3.connect(tmp_path / "shop.db"), after_s=-60)
        pid = cluster.primary_of(silent).server.pid
        assert pid is not None
        with paused(pid):
            passed = relay.run_once()
        relay.close()
    assert passed is not None
    assert (passed.deleted, passed.sent) == (1, 1)
    assert f"queue {silent}: " in passed.postponed
    assert inspector.queue_stats(other).pending == 2


def test_a_relay_does_not_wait_for_the_silent_node_that_lists_the_outboxes(
    cluster: Cluster, namespace: str, tmp_path: Path
) -> None:
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        connection.execute(DDL["sqlite"])
    with (
        Client(cluster.url, namespace=namespace, timeout=2 * PROMPT_S) as client,
        closing(Relay(client, lambda: sqlite3.connect(tmp_path / "shop.db"), alias="archive")) as relay,
    ):
        relay.run_once()
        pid = cluster.primary_of(client.core.namespace.outboxes).server.pid
        assert pid is not None
        with paused(pid):
            started_at = time.monotonic()
            relay.run_once()
            assert time.monotonic() - started_at < PROMPT_S


def test_an_async_client_enqueues_into_queues_of_all_nodes(
    cluster: Cluster, namespace: str, inspector: Inspector, queues: list[str]
) -> None:
    async def enqueue() -> list[TaskInfo]:
        async with AsyncClient(cluster.url, namespace=namespace, timeout=LONG_S) as client:
            return await asyncio.gather(*(client.enqueue("k", {}, queue=name) for name in queues * 5))

    assert len(asyncio.run(enqueue())) == 15
    assert [one.pending for one in inspector.stats_of(queues)] == [5, 5, 5]


def test_a_unique_lock_holds(client: Client, queues: list[str]) -> None:
    first = client.enqueue("k", {"a": 1}, queue=queues[1], unique="1h")
    with pytest.raises(DuplicateTask) as raised:
        client.enqueue("k", {"a": 1}, queue=queues[1], unique="1h")
    assert raised.value.task_id == first.id


def test_a_task_is_found_cancelled_and_purged_wherever_it_is(
    client: Client, inspector: Inspector, queues: list[str]
) -> None:
    ids = [client.enqueue("k", {}, queue=name).id for name in queues for _ in range(2)]
    assert inspector.find_task(ids[-1]).queue == queues[2]
    client.cancel(ids[-1])
    assert inspector.purge(queues[0]).moved == 2
    assert [one.pending for one in inspector.stats_of(queues)] == [0, 2, 1]
    assert [task.id for task in inspector.list_tasks(queues[1], State.PENDING).tasks] == ids[2:4]


def test_a_queue_is_paused_and_resumed(inspector: Inspector, queues: list[str]) -> None:
    assert inspector.pause(queues[2])
    assert inspector.paused_queues() == (queues[2],)
    assert inspector.resume(queues[2])
    assert inspector.paused_queues() == ()
    assert [one.action for one in inspector.actions()] == ["queue resume", "queue pause"]


def test_producers_of_other_queues_do_not_wait_for_a_silent_node(
    client: Client, cluster: Cluster, namespace: str, queues: list[str]
) -> None:
    """Each enqueue call also registers the queue's name, whose key may be on the silent node."""
    registry = cluster.primary_of(f"{namespace}:queues")
    other = next(name for name in queues if cluster.primary_of(name) != registry)
    client.enqueue("k", {}, queue=other)
    assert registry.server.pid is not None
    with paused(registry.server.pid):
        for _ in range(5):
            begun = time.monotonic()
            client.enqueue("k", {}, queue=other)
            assert time.monotonic() - begun < PROMPT_S


def test_coroutines_that_enqueue_to_other_queues_do_not_wait_for_a_silent_node(
    cluster: Cluster, namespace: str, queues: list[str]
) -> None:
    """The calls of an event loop share their round trips, and waited for each other's replies."""
    silent, other, *_ = sorted(queues, key=lambda name: cluster.primary_of(name) != cluster.primaries[0])

    async def enqueue(pid: int) -> None:
        async with AsyncClient(cluster.url, namespace=namespace, timeout=LONG_S) as client:
            await asyncio.gather(*(client.enqueue("k", {}, queue=name) for name in queues))
            with paused(pid):
                kept = asyncio.create_task(client.enqueue("k", {}, queue=silent))
                await asyncio.sleep(0)
                for _ in range(5):
                    begun = time.monotonic()
                    await client.enqueue("k", {}, queue=other)
                    assert time.monotonic() - begun < PROMPT_S
                assert not kept.done()
            await kept

    pid = cluster.primaries[0].server.pid
    assert pid is not None
    asyncio.run(enqueue(pid))


def test_a_stream_waits_while_its_slot_moves(cluster: Cluster, client: Client, namespace: str) -> None:
    source, target, _ = cluster.primaries
    task = client.enqueue("k", {}, queue=cluster.queue_on(source, 7))
    key = client.core.namespace.queue(task.queue).task(task.id)
    source.redis.hset(key, "state", int(State.COMPLETED))

    def refusals() -> int:
        return sum(one["count"] for one in source.redis.info("errorstats").values())

    cluster.begin_move(key, target)
    with Client(cluster.url, namespace=namespace, timeout=0.2) as reader, ThreadPoolExecutor() as threads:
        before = refusals()
        pieces = threads.submit(list, reader.stream(task, timeout=LONG_S))
        try:
            wait_until(lambda: refusals() > before + 20 or pieces.done(), what="more than one timeout")
        finally:
            cluster.move_slot(key, target)
            cluster.move_slot(key, source)
        assert pieces.result(LONG_S) == []


def test_cancelled_tasks_are_marked_and_expire(cluster: Cluster, client: Client, queues: list[str]) -> None:
    for name in queues:
        redis = cluster.primary_of(name).redis
        queue = client.core.namespace.queue(name)
        client.cancel(client.enqueue("k", {}, queue=name, task_id="a"))
        with pytest.raises(TaskRemoved):
            client.result("a", queue=name)
        task = client.enqueue("k", {}, queue=name, task_id="a", retention="5m")
        redis.hset(queue.task("a"), mapping={"sid": "", "steps": 1, OUTPUT_NOTE: Head(1, 1).encode()})
        client.cancel(task)
        redis.zadd(queue.expiring, dict.fromkeys(redis.zrange(queue.expiring, 0, -1), 0))
        assert client.core.dispatcher.runner.run(trim(queue, State.ARCHIVED, None, 0)).aged == 1


def test_a_cluster_is_reached_over_tls(tmp_path: Path) -> None:
    ends: list[TlsEnd] = []

    def before(url: str) -> int:
        ends.append(stack.enter_context(TlsEnd(url)))
        return ends[-1].port

    with ExitStack() as stack, Cluster(tmp_path, before=before) as cluster:
        # nodes are named by their addresses, and the certificate is for localhost
        options = f"ssl_ca_certs={CERTIFICATE}&ssl_check_hostname=false"
        with Client(f"rediss+cluster://localhost:{ends[0].port}?{options}", timeout=LONG_S) as client:
            for node in cluster.primaries:
                client.enqueue("k", queue=cluster.queue_on(node))
        assert [node.redis.dbsize() > 0 for node in cluster.primaries] == [True] * 3


def test_queues_are_counted_although_one_node_is_silent(
    client: Client,
    cluster: Cluster,
    namespace: str,
    queues: list[str],
    capsys: pytest.CaptureFixture[str],
) -> None:
    shared = {cluster.primary_of(f"{namespace}:{name}").port for name in ("queues", "paused")}
    silent = next(name for name in queues if cluster.primary_of(name).port not in shared)
    client.enqueue_many([("k", {}, {"queue": name}) for name in queues])
    pid = cluster.primary_of(silent).server.pid
    assert pid is not None
    with paused(pid):
        assert main(["queue", "ls", "--redis", cluster.url, "--namespace", namespace]) == 0
        with (
            Inspector(cluster.url, namespace=namespace, timeout=1) as hasty,
            pytest.raises(BrokerUnavailable),
        ):
            hasty.queue_stats(silent)
    listed = capsys.readouterr()
    rows = [line.split()[:2] for line in listed.out.splitlines()[1:]]
    assert rows == [[name, "1"] for name in queues if name != silent]
    assert f"their cluster node is unreachable: {silent}" in listed.err


def test_each_of_several_groups_of_one_queue_is_stored(client, inspector, queues):
    for _ in range(3):
        client.enqueue_group(Group().add("k", queue=queues[0]))
    assert inspector.queue_stats(queues[0]).pending == 3
