"""What is said to a real cluster: to each node what concerns its slots."""

import asyncio
import gc
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from itertools import count
from typing import Any

import pytest
from redis.crc import key_slot

from chronosd import Client, Inspector
from chronosd.broker import server
from chronosd.broker.admin.daemons import Daemon, publish_daemon
from chronosd.broker.admin.history import Counts, add_history
from chronosd.broker.commands import Command, redis_command
from chronosd.broker.connection.cluster import MOVING
from chronosd.broker.connection.runners import async_runner, sync_runner
from chronosd.broker.connection.sync_runner import SyncRunner
from chronosd.broker.keys import Namespace
from chronosd.broker.tasks import consume
from chronosd.broker.tasks.enqueue import NewTask, enqueue
from chronosd.errors import BrokerUnavailable, ConfigError, ErrorClass
from tests.support.processes import paused
from tests.support.servers.cluster import Cluster
from tests.support.waiting import LONG_S, promptly, wait_until

Run = Callable[[list[Command[Any]]], list[Any]]


@pytest.fixture
def runner(cluster: Cluster) -> Iterator[SyncRunner]:
    one = sync_runner(cluster.url, timeout_s=LONG_S, waits_for_stalled_node=True)
    yield one
    one.close()


@pytest.fixture
def waits_for_stalled_node() -> bool:
    """The runner of a client; False for that of a daemon."""
    return True


@pytest.fixture(params=["sync", "async"])
def run(request: pytest.FixtureRequest, cluster: Cluster, waits_for_stalled_node: bool) -> Iterator[Run]:
    """Either runner's `run_many`."""
    if request.param == "sync":
        one = sync_runner(cluster.url, timeout_s=LONG_S, waits_for_stalled_node=waits_for_stalled_node)
        yield one.run_many
        one.close()
        return
    with asyncio.Runner() as loop:
        other = async_runner(cluster.url, timeout_s=LONG_S, waits_for_stalled_node=waits_for_stalled_node)
        yield lambda commands: loop.run(other.run_many(commands))
        loop.run(other.aclose())


def keys(cluster: Cluster, namespace: str) -> list[str]:
    """One on each primary."""
    return [f"{namespace}:{{{cluster.queue_on(node)}}}:x" for node in cluster.primaries]


def task(id_: str) -> NewTask:
    return NewTask(id_, b'{"id":"%s"}' % id_.encode())


def test_a_cancelled_call_leaves_no_error_for_asyncio_to_log(cluster: Cluster, namespace: str) -> None:
    logged = []

    async def cancel_and_close() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context))
        runner = async_runner(cluster.url, timeout_s=LONG_S)
        commands = [redis_command("GET", key) for key in keys(cluster, namespace)]
        await runner.run_many(commands)
        with paused(*(node.server.pid for node in cluster.primaries[:2])):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0):
                    await runner.run_many(commands)
            await runner.aclose()

    asyncio.run(cancel_and_close())
    gc.collect()
    assert logged == []


def test_a_slot_moves_to_another_node_key_by_key(cluster: Cluster, namespace: str) -> None:
    source, target, _ = cluster.primaries
    # a slot of the test's own: other tests have left keys in those of their queues
    name = next(name for i in count() if cluster.primary_of(name := f"{namespace}{i}") == source)
    keys = [f"{namespace}:{{{name}}}:{i}" for i in range(3)]
    for key in keys:
        source.redis.set(key, "x")
    left: list[int] = []
    command = ("CLUSTER", "COUNTKEYSINSLOT", key_slot(name.encode()))
    cluster.move_slot(name, target, lambda: left.append(source.redis.execute_command(*command)))
    moved = target.redis.exists(*keys)
    cluster.move_slot(name, source)
    assert (left, moved) == ([2, 1, 0], 3)
    assert cluster.owner_of(name) == source


def test_each_node_is_asked_for_its_keys_and_the_results_keep_their_order(
    run: Run, cluster: Cluster, namespace: str
) -> None:
    places = keys(cluster, namespace)
    assert run([redis_command("SET", key, i) for i, key in enumerate(places)]) == [b"OK"] * 3
    in_turn = [*reversed(places), *places]
    assert b"".join(run([redis_command("GET", key) for key in in_turn])) == b"210012"
    pairs = zip(cluster.primaries, places, strict=True)
    assert b"".join(node.redis.get(key) for node, key in pairs) == b"012"


def test_a_script_is_loaded_into_each_node_that_lacks_it(run: Run, cluster: Cluster, namespace: str) -> None:
    for node in cluster.primaries:
        node.redis.script_flush()
    queues = [Namespace(namespace).queue(cluster.queue_on(node)) for node in cluster.primaries]
    assert run([enqueue(queue, [task("a")]) for queue in queues]) == [["pending"]] * 3


def test_an_error_of_one_command_leaves_the_others_alone(run: Run, cluster: Cluster, namespace: str) -> None:
    first, second, _ = keys(cluster, namespace)
    wrong, right = run([redis_command("LPUSH", first), redis_command("SET", second, 1)])
    assert "wrong number of arguments" in str(wrong)
    assert right == b"OK"


def test_a_command_follows_its_slot_to_another_node(run: Run, cluster: Cluster, namespace: str) -> None:
    source, target, _ = cluster.primaries
    key = keys(cluster, namespace)[0]
    run([redis_command("SET", key, 1)])
    cluster.move_slot(key, target)
    try:
        assert run([redis_command("GET", key)]) == [b"1"]
    finally:
        cluster.move_slot(key, source)
    assert run([redis_command("GET", key)]) == [b"1"]


def test_scripts_are_refused_while_their_slot_moves(
    runner: SyncRunner, cluster: Cluster, namespace: str
) -> None:
    """A slot moves key by key. Tasks whose hashes had moved before their stream were taken for deleted: of 50
    tasks 30 were dropped. It took a queue with tasks in every state: scripts name the keys of all states, and
    the server refuses a script that lacks a key."""
    source, target, _ = cluster.primaries
    queue = Namespace(namespace).queue(cluster.queue_on(source))
    ids = [f"t{i}" for i in range(50)]
    runner.run(consume.create_group(queue))
    runner.run_many([redis_command("ZADD", key, 1e10, "other") for key in queue.sets])
    assert runner.run(enqueue(queue, [task(id_) for id_ in ids])) == ["pending"] * 50
    found: list[str] = []
    refusals: list[BrokerUnavailable] = []

    def fetch() -> None:
        try:
            delivery = runner.run(consume.fetch(queue, "c", 1))
            assert not delivery.gone
            found.extend(one.task_id for one in delivery.tasks)
        except BrokerUnavailable as error:
            refusals.append(error)

    cluster.move_slot(queue.name, target, after_each_key=fetch)
    try:
        assert {(str(error), error.trouble) for error in refusals} == {(MOVING, ErrorClass.RETRY)}
        while len(found) < 50:
            fetch()
        assert sorted(found) == sorted(ids)
    finally:
        cluster.move_slot(queue.name, source)


@pytest.mark.parametrize("waits_for_stalled_node", [False])
def test_a_silent_node_fails_its_own_commands_and_delays_no_others(
    run: Run, cluster: Cluster, namespace: str
) -> None:
    silent, answering, _ = places = keys(cluster, namespace)
    wait_until(lambda: run([redis_command("SET", key, 1) for key in places]) == [b"OK"] * 3)

    def fails_alone() -> Any:
        with promptly():
            error, found = run([redis_command("GET", silent), redis_command("GET", answering)])
        return found == b"1" and error  # a busy machine makes other nodes look silent too

    with paused(cluster.primaries[0].server.pid):
        error = wait_until(fails_alone)
        assert isinstance(error, BrokerUnavailable)
        assert error.trouble is ErrorClass.RETRY
        again = wait_until(fails_alone)
        assert str(again) == str(error), "it is logged once"
        assert not again.maybe_enqueued
    wait_until(lambda: run([redis_command("GET", silent)]) == [b"1"], what="an answer of the node")


@pytest.mark.parametrize("waits_for_stalled_node", [False])
def test_a_node_that_takes_long_is_waited_for(run: Run, cluster: Cluster, namespace: str) -> None:
    """Only silence counts: a long reply may take longer than a node that is gone."""
    key = keys(cluster, namespace)[0]
    wait_until(
        lambda: run([redis_command("BLPOP", f"{key}:list", 1)]) == [None], what="the reply after a second"
    )


def ask_beside_a_blocking_callback(url: str, warm_key: str, key: str) -> str:
    async def main() -> str:
        loop, runner = (
            asyncio.get_running_loop(),
            async_runner(url, timeout_s=LONG_S, waits_for_stalled_node=False),
        )
        while await runner.run_many([redis_command("GET", warm_key)]) != [None]:  # reads the slots
            continue  # a busy machine has made the node look silent

        def block() -> None:
            nonlocal following
            time.sleep(0.15)
            following = loop.call_soon(block)

        following = loop.call_soon(block)
        try:
            return str((await runner.run_many([redis_command("GET", key)]))[0])
        finally:
            following.cancel()
            await runner.aclose()

    return asyncio.run(main())


GREEN_PROGRAM = f"""
from gevent import monkey; monkey.patch_all()
import gevent, sys
from chronosd.broker.commands import redis_command
from chronosd.broker.connection.runners import sync_runner

def block():
    while True:
        monkey.get_original("time", "sleep")(0.6)
        gevent.sleep(0.001)

url, warm_key, key = sys.argv[1:]
runner = sync_runner(url, timeout_s={LONG_S})
while runner.run_many([redis_command("GET", warm_key)]) != [None]:  # reads the slots
    gevent.sleep(0.01)
gevent.spawn(block)
print(runner.run_many([redis_command("GET", key)])[0], end="")
"""


def ask_beside_a_blocking_greenlet(*arguments: str) -> str:
    return subprocess.check_output(
        [sys.executable, "-c", GREEN_PROGRAM, *arguments], text=True, timeout=LONG_S
    )


@pytest.mark.parametrize("is_silent", [False, True])
@pytest.mark.parametrize("ask", [ask_beside_a_blocking_callback, ask_beside_a_blocking_greenlet])
def test_pauses_of_the_caller_neither_make_a_node_seem_silent_nor_hide_one_that_is(
    cluster: Cluster, namespace: str, ask: Callable[..., str], is_silent: bool
) -> None:
    warm_key, _, key = keys(cluster, namespace)
    node = cluster.primary_of(key)
    with paused(node.server.pid) if is_silent else nullcontext():
        began_at = time.monotonic()
        answer = ask(cluster.url, warm_key, key)
    assert time.monotonic() - began_at < LONG_S / 3, "it has not waited for the call's timeout"
    assert answer.endswith(f"{node.port}: timed out" if is_silent else "None")


def test_no_node_at_all_is_an_error_of_the_call(namespace: str) -> None:
    with pytest.raises(BrokerUnavailable, match=r"no answer from Redis at 127\.0\.0\.1:1\b") as raised:
        sync_runner("redis+cluster://127.0.0.1:1", timeout_s=1).run(server.time())
    assert raised.value.trouble is ErrorClass.RECONNECT


def test_a_url_for_a_single_server_is_said_to_be_wrong_for_a_cluster(cluster: Cluster) -> None:
    first, second, _ = cluster.primaries
    with (
        Client(f"redis://127.0.0.1:{first.port}", timeout="1s") as client,
        pytest.raises(BrokerUnavailable, match=r"MOVED .*; begin the URL with redis\+cluster://"),
    ):
        client.enqueue("k", queue=cluster.queue_on(second))


def test_scan_goes_over_all_nodes(runner: SyncRunner, cluster: Cluster, namespace: str) -> None:
    places = keys(cluster, namespace)
    runner.run_many([redis_command("SET", key, 1) for key in places])
    found: list[bytes] = []
    cursor = "0"
    while True:
        cursor, page = runner.run(redis_command("SCAN", cursor, "MATCH", f"{namespace}:*", "COUNT", 10))
        found += page
        if cursor == "0":
            break
    assert sorted(found) == sorted(key.encode() for key in places)


@pytest.mark.parametrize("end", ["/1", "?db=1"])
def test_a_cluster_has_no_other_database(end: str) -> None:
    with pytest.raises(ConfigError, match="a cluster has only database 0"):
        sync_runner(f"redis+cluster://127.0.0.1:7000,127.0.0.1:7001{end}", timeout_s=LONG_S)


def test_what_consoles_show_is_on_several_nodes(runner: SyncRunner, cluster: Cluster, namespace: str) -> None:
    ns = Namespace(namespace, is_cluster=True)
    names = [f"host{i}-1" for i in range(10)]
    minute = int(time.time()) // 60 - 2
    for name in names:
        runner.run(server.announce(ns, name, 30.0, has_console=True))
        commands = [publish_daemon(ns, Daemon(name, "running")), *add_history(ns, name, minute, Counts())]
        assert runner.run_many(commands) == [None] * 3
    assert len({cluster.owner_of(ns.daemon(name)) for name in names}) > 1
    with Inspector(cluster.url, namespace=namespace, timeout=LONG_S) as inspector:
        assert {(one.name, one.state) for one in inspector.daemons()} == {(name, "running") for name in names}
        assert [point.at for point in inspector.history() if point.is_known] == [minute * 60]


@pytest.mark.parametrize(
    ("is_alone", "waits_for_stalled_node"), [(True, True), (True, False), (False, False)]
)
def test_the_time_comes_from_another_node_if_that_of_slot_0_is_silent(
    run: Run, cluster: Cluster, namespace: str, is_alone: bool
) -> None:
    node = cluster.primaries[0]
    beside = [] if is_alone else [redis_command("EXISTS", f"{namespace}:{{{cluster.queue_on(node)}}}:stream")]
    assert node.server.pid is not None
    run([server.time()])
    with paused(node.server.pid):
        # a busy machine makes other nodes look silent too
        wait_until(lambda: isinstance(run([server.time(), *beside])[0], float), what="the time")
