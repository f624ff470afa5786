"""Clients wait for a stalled cluster node until their own deadline, unless they do not need that node."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import count

import pytest

from chronosd import AsyncClient, BrokerUnavailable, Client, Inspector
from chronosd.broker.commands import redis_command, send
from chronosd.broker.connection.cluster import FIRST_S, SILENT_S
from chronosd.broker.connection.pool import MAX_CONNECTIONS
from chronosd.broker.connection.sync_connection import SyncConnection
from chronosd.inspector import Cancellation
from tests.support.processes import paused
from tests.support.servers.cluster import Cluster
from tests.support.waiting import LONG_S, ends_at_deadline, promptly, wait_until

STALL_S = FIRST_S + 2 * SILENT_S
"""Longer than the daemon waits for any node."""


@pytest.fixture
def client_url(cluster):
    return cluster.url


@pytest.fixture
def node(cluster):
    return cluster.primaries[0]


@pytest.fixture
def queue(cluster, node):
    return cluster.queue_on(node)


@pytest.fixture
def healthy(cluster):
    return cluster.queue_on(cluster.primaries[1])


@pytest.fixture
def namespace(namespace, cluster, node):
    """The set of paused queues is on the node that stalls, and the names of the queues are not."""
    return next(
        name
        for name in (f"{namespace}{number}" for number in count())
        if cluster.primary_of(f"{name}:paused") == node != cluster.primary_of(f"{name}:queues")
    )


@contextmanager
def stall(*nodes):
    """Yields a function that starts a call in a thread. The calls have ended when the block is left."""
    with ThreadPoolExecutor(50) as threads, paused(*(node.server.pid for node in nodes)):
        yield threads.submit
        time.sleep(STALL_S)


CALLS = {
    "cancel": lambda client, queue: client.cancel("t") is Cancellation.REMOVED,
    "pause_key": lambda client, queue: client.pause_key(queue, "acme"),
    "schedule": lambda client, queue: client.schedule("new", "k", every="1h", queue=queue),
    "pause_schedule": lambda client, queue: client.pause_schedule("stored"),
    "queue_stats": lambda client, queue: Inspector.sharing(client).queue_stats(queue).pending == 1,
    "list_schedules": lambda client, queue: len(Inspector.sharing(client).list_schedules().schedules) == 1,
}


@pytest.mark.parametrize("name", CALLS)
def test_a_call_waits_and_gets_the_right_answer(name, client, node, queue):
    client.enqueue("k", queue=queue, task_id="t")
    client.schedule("stored", "k", every="1h", queue=queue)
    with stall(node) as start:
        call = start(CALLS[name], client, queue)
    assert call.result() is True


def test_a_write_that_was_sent_is_not_sent_again(inspector, node, healthy):
    """A second copy would find the queue paused already."""
    inspector.paused_queues()  # connects
    with stall(node) as start:
        call = start(inspector.pause, healthy)
    assert call.result() is True


def test_a_call_waits_if_the_node_stalls_just_after_the_login(inspector, cluster, node, queue, monkeypatch):
    """The unanswered PING of a new connection is not the caller's request, which has yet to be sent."""
    inspector.server_time()  # reads the slots
    inspector._runner.close()
    connect, has_stalled = SyncConnection.connect, threading.Event()

    def connect_and_stall(connection):
        connect(connection)
        if connection.server[1] == node.port and not has_stalled.is_set():
            stalls.enter_context(paused(node.server.pid))
            has_stalled.set()

    monkeypatch.setattr(SyncConnection, "connect", connect_and_stall)
    with ThreadPoolExecutor() as threads, ExitStack() as stalls:
        call = threads.submit(inspector.queue_stats, queue)
        wait_until(lambda: has_stalled.is_set() and inspector.unavailable_nodes())
    assert call.result().pending == 0


def test_a_new_client_waits_for_the_only_node_in_its_url(node, namespace, queue):
    url = f"redis+cluster://127.0.0.1:{node.port}"

    async def enqueue():
        async with AsyncClient(url, namespace=namespace, timeout=LONG_S) as client:
            return await client.enqueue("k", queue=queue)

    with Client(url, namespace=namespace, timeout=LONG_S) as client, stall(node) as start:
        calls = [start(client.enqueue, "k", queue=queue), start(asyncio.run, enqueue())]
    assert [call.result().queue for call in calls] == [queue, queue]


def test_a_call_for_any_node_waits_if_all_have_stalled(inspector, cluster):
    before = inspector.server_time()
    with stall(*cluster.primaries) as start:
        call = start(inspector.server_time)
        time.sleep(2 * STALL_S)  # it tries each node
    assert call.result() > before


def test_concurrent_coroutines_wait_and_send_no_write_twice(client, node, queue, healthy):
    """`enqueue` and `result` give up their requests early, which must not end those of other calls."""
    counter = client.core.namespace.queue(queue).task("counter")

    async def main():
        async with AsyncClient.sharing(client) as aio:
            task = await aio.enqueue("k", queue=queue, retention="1h")
            with paused(node.server.pid):
                calls = asyncio.gather(
                    aio.core.adrive(send(redis_command("INCR", counter))),
                    aio.cancel(task),
                    aio.enqueue("k", queue=queue),
                )
                with pytest.raises(BrokerUnavailable):
                    await aio.result(task, timeout=0.2)
                await asyncio.sleep(STALL_S)
                with promptly():
                    assert await aio.pause_key(healthy, "acme")
            return await calls

    increments, cancelled, _ = asyncio.run(main())
    assert (increments, cancelled) == (1, Cancellation.REMOVED)
    assert Inspector.sharing(client).queue_stats(queue).pending == 1


def test_calls_for_other_nodes_pass_more_waiting_threads_than_there_are_connections(
    client, node, queue, healthy
):
    inspector = Inspector.sharing(client)
    client.enqueue_many([("k", 1, {"queue": name, "task_id": name}) for name in (queue, healthy)])
    inspector.pause(healthy)
    with stall(node) as start:
        waiting = [start(inspector.queue_stats, queue) for _ in range(2 * MAX_CONNECTIONS)]
        wait_until(inspector.unavailable_nodes)
        with promptly():
            assert inspector.queue_stats(healthy).paused
            assert client.cancel(healthy) is Cancellation.REMOVED
            assert inspector.server_time()
        assert not any(call.done() for call in waiting)
    assert {call.result().pending for call in waiting} == {1}


def test_after_the_timeout_calls_fail_and_listings_warn_and_wait_no_more(
    client, cluster, namespace, node, queue, healthy, caplog
):
    for name in (queue, healthy):
        client.schedule(name, "k", every="1h", queue=name)
    with Inspector(cluster.url, namespace=namespace, timeout=3) as inspector, paused(node.server.pid):
        for _ in range(2):
            with ends_at_deadline(3), pytest.raises(BrokerUnavailable):
                inspector.queue_stats(queue)
        caplog.clear()
        with promptly():
            for _ in range(5):  # each has two round trips to the stalled node
                assert [info.name for info in inspector.list_schedules().schedules] == [healthy]
    assert [f":{node.port}:" in record.getMessage() for record in caplog.records] == [True] * 5


def test_waiting_calls_follow_a_failover(tmp_path):
    options = ["--cluster-require-full-coverage", "no"]
    with (
        Cluster(tmp_path, replicas=True, node_timeout_s=LONG_S, extra_args=options) as cluster,
        Client(cluster.url, confirm={"replicas": 1}, timeout=LONG_S) as client,
        asyncio.Runner() as loop,
    ):
        primary, replica = cluster.nodes[0], cluster.nodes[3]
        queue, aio = cluster.queue_on(primary), AsyncClient.sharing(client)
        client.enqueue("k", queue=queue)
        loop.run(aio.pause_key(queue, "connects"))
        with stall(primary) as start:
            blocking = start(client.pause_key, queue, "a")
            coroutine = start(loop.run, aio.pause_key(queue, "b"))
            wait_until(Inspector.sharing(client).unavailable_nodes)
            replica.redis.execute_command("CLUSTER", "FAILOVER", "TAKEOVER")
            with promptly():
                assert (blocking.result(), coroutine.result()) == (True, True)
