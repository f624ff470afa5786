"""``confirm=``: a call returns only when a replica or the disk has its tasks."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from chronosd import AsyncClient, BrokerUnavailable, Chain, Client, ConfigError, Group, Inspector
from chronosd.broker.commands import Confirm
from chronosd.broker.connection.sync_runner import SyncRunner
from chronosd.broker.keys import Namespace
from chronosd.broker.tasks.enqueue import NewTask, enqueue
from chronosd.inspector import Expected
from tests.support.processes import paused
from tests.support.queues.either_client import both_clients, call
from tests.support.servers.plain_client import connect
from tests.support.servers.replication import cut_off_replicas, replicated
from tests.support.waiting import LONG_S, wait_until

ONE = {"replicas": 1}
QUEUE = Namespace("chronos").queue("default")


@pytest.fixture
def pair(tmp_path):
    with replicated(tmp_path) as servers:
        yield servers


def waits(url):
    with connect(url) as redis:
        return redis.info("commandstats")["cmdstat_wait"]["calls"]


@both_clients
def test_every_way_to_enqueue_waits_once_and_only_if_asked_to(kind, pair):
    primary, replica = pair
    calls = {
        "enqueue": "k",
        "enqueue_many": [("k", {})] * 1200,
        "enqueue_chain": Chain().then("a").then("b"),
        "enqueue_group": Group().add("a").add("b").on_complete("c"),
    }
    with connect(primary.url) as redis:  # a call whose script is missing is sent twice, and waits twice
        redis.script_load(enqueue(QUEUE, []).script.source)
    for method, argument in calls.items():
        before = waits(primary.url)
        call(kind(primary.url, timeout=30), method, argument)
        call(kind(primary.url, timeout=30, confirm=ONE), method, argument)
        assert waits(primary.url) == before + 1
    with connect(replica.url) as redis:
        assert redis.xlen(QUEUE.stream) == 2 * 1204


@both_clients
def test_an_unconfirmed_call_raises_and_has_stored_its_task_once(kind, pair):
    """The server lacks the script at first, so the first wait covers nothing and succeeds."""
    primary, replica = pair
    with connect(primary.url) as redis:
        redis.sadd(QUEUE.namespace.queues, QUEUE.name)
        assert redis.wait(1, 30_000) == 1
        with paused(replica.pid), pytest.raises(BrokerUnavailable, match="0 of 1 replicas") as caught:
            call(kind(primary.url, timeout=3, confirm=ONE))
        assert caught.value.maybe_enqueued
        assert redis.xlen(QUEUE.stream) == 1


def test_a_change_of_a_schedule_is_confirmed_also_when_it_is_repeated(pair):
    primary, replica = pair

    async def store():
        async with AsyncClient(primary.url, timeout=3, confirm=ONE) as client:
            await client.schedule("s", "k", every="1h")

    with paused(replica.pid), Client(primary.url, timeout=LONG_S) as client:
        client.schedule("s", "k", every="1h")
        with pytest.raises(BrokerUnavailable, match="0 of 1 replicas"):
            asyncio.run(store())


def test_a_call_that_is_sent_again_over_a_new_connection_waits_for_its_first_write(pair):
    primary, replica = pair
    command = enqueue(QUEUE, [NewTask("a", b"{}")])
    with closing(SyncRunner(primary.url, timeout_s=LONG_S)) as runner:
        with paused(replica.pid):
            runner.run(command)
            runner.close()
            (result,) = runner.run_many([command], timeout_s=2, confirm=Confirm(replicas=1))
            assert isinstance(result, BrokerUnavailable)
        assert runner.run_many([command], confirm=Confirm(replicas=1)) == [["pending"]]


def test_the_disk_confirms_or_the_error_says_why_it_cannot(fresh_server):
    client = Client(fresh_server.url, timeout=600, confirm={"disk": True})
    with connect(fresh_server.url) as redis:
        has_waitaof = tuple(map(int, redis.info()["redis_version"].split("."))) >= (7, 2)
        if has_waitaof:
            assert call(client).id
        redis.config_set("appendonly", "no")
    with pytest.raises(BrokerUnavailable, match="appendonly" if has_waitaof else "needs Redis 7") as caught:
        call(client)
    assert caught.value.maybe_enqueued


def test_on_a_cluster_the_node_of_the_queue_confirms(fresh_cluster):
    alone = fresh_cluster.primary_of(QUEUE.namespace.queues)
    other = next(node for node in fresh_cluster.primaries if node != alone)
    cut_off_replicas(alone.server.url)
    for kind in both_clients.args[1]:
        assert call(kind(fresh_cluster.url, timeout=600, confirm=ONE), queue=fresh_cluster.queue_on(other)).id
        with pytest.raises(BrokerUnavailable) as caught:
            call(kind(fresh_cluster.url, timeout=2, confirm=ONE), queue=fresh_cluster.queue_on(alone))
        assert caught.value.maybe_enqueued


@pytest.mark.parametrize("wrong", [True, 1, "disk", {"replica": 1}, {"replicas": -1}, {"disk": "no"}])
def test_a_wrong_value_is_rejected(wrong, redis_url):
    with pytest.raises(ConfigError, match="confirm: must be a dict like"):
        Client(redis_url, confirm=wrong, timeout=LONG_S)


def test_the_waits_of_concurrent_calls_do_not_queue_up(pair):
    primary, replica = pair

    async def main(redis):
        async with AsyncClient(primary.url, timeout=90, confirm=ONE) as client:
            await client.enqueue("k")
            with paused(replica.pid):
                calls = asyncio.gather(*(client.enqueue_many([("k", {})]) for _ in range(5)))
                await asyncio.to_thread(wait_until, lambda: redis.info()["blocked_clients"] == 5)
            assert len(await calls) == 5

    with connect(primary.url) as redis:
        asyncio.run(main(redis))


def test_a_refusal_after_an_unconfirmed_write_says_that_the_task_may_be_stored(pair):
    primary, replica = pair
    with connect(primary.url) as redis, ThreadPoolExecutor() as threads:
        call(Client(primary.url, timeout=LONG_S))
        with paused(replica.pid):
            failing = threads.submit(call, Client(primary.url, timeout=90, confirm=ONE))
            (waiting,) = wait_until(lambda: [one for one in redis.client_list() if "b" in one["flags"]])
            redis.execute_command("ACL SETUSER", "default", "-evalsha")
            wait_until(lambda: not redis.client_unblock(waiting["id"]) and failing.done())
            with pytest.raises(BrokerUnavailable, match="NOPERM") as caught:
                failing.result()
    assert caught.value.maybe_enqueued


def test_replicas_and_disk_share_the_time_and_a_repeated_wait_is_longer():
    both, commands = Confirm(replicas=1, disk=True), [enqueue(QUEUE, [NewTask("a", b"{}")])]
    assert [one.words for one in both.appended(commands, 3)[1:]] == [("WAIT", 1, 500), ("WAITAOF", 1, 1, 500)]
    assert both.repeated().appended(commands, 3)[-1].words == ("WAITAOF", 1, 1, 1200)


def test_doctor_reports_a_server_that_cannot_confirm(redis_url, namespace):
    with Inspector(redis_url, namespace=namespace, timeout=LONG_S) as inspector:
        for confirm, count in ((None, 0), (Confirm(replicas=1, disk=True), 2)):
            findings = inspector.examine(expected=Expected(confirm=confirm)).findings
            assert [finding.code for finding in findings].count("cannot-confirm") == count


def test_doctor_reports_a_replica_that_is_connected_but_hangs(tmp_path, namespace):
    with (
        replicated(tmp_path) as (primary, replica),
        Inspector(primary.url, namespace=namespace, timeout=LONG_S) as inspector,
    ):

        def problems():
            findings = inspector.examine(expected=Expected(confirm=Confirm(replicas=1))).findings
            return [finding.problem for finding in findings if finding.code == "cannot-confirm"]

        with paused(replica.pid):
            wait_until(lambda: inspector.server_info().silent_replicas)  # cheaper than the examination
            assert "0 of 1 replicas respond" in problems()[0]
        wait_until(lambda: not problems())
