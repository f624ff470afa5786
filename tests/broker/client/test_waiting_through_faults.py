"""`result`, `stream` and `watch` outlast a silent connection, and a stream outlasts an outage."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from chronosd import AsyncClient, BrokerUnavailable, Client, State
from chronosd.broker.keys import Field
from chronosd.broker.tasks.output import Head, checksum_with, page_field
from chronosd.broker.tasks.steps import OUTPUT_NOTE
from chronosd.client import stream
from tests.support.servers.plain_client import connect
from tests.support.servers.proxy import Proxy
from tests.support.waiting import LONG_S, wait_until

TIMEOUT_S = 0.5
"""The clients' limit for a reply, which a silent connection or an outage has to exceed."""
FINISHED = {
    Field.STATE: int(State.COMPLETED),
    page_field(0): b"0 0\x1e7",
    OUTPUT_NOTE: Head(1, 1, checksum_with(b"7", 0), is_final=True).encode(),
}


@pytest.fixture
def proxy(redis_url):
    with Proxy(redis_url) as proxy:
        yield proxy


@pytest.fixture
def task(redis_url, namespace):
    with Client(redis_url, namespace=namespace, timeout=LONG_S) as client:
        return client.enqueue("job")


@pytest.fixture
def finish(redis, namespace, task):
    return lambda: redis.hset(f"{namespace}:{{default}}:t:{task.id}", mapping=FINISHED)


def wait(client, task, how):
    if how == "result":
        return client.result(task, timeout=LONG_S)
    return client.stream(task, timeout=LONG_S) if how == "stream" else client.watch(task)


@pytest.mark.parametrize("how", ["result", "stream", "watch"])
def test_a_waiter_leaves_a_silent_connection(proxy, namespace, task, finish, how):
    with Client(proxy.url, namespace=namespace, timeout=2) as client:
        client.status(task)
        proxy.forget_connections()
        finish()
        found = wait(client, task, how)
        assert found is None if how == "result" else len([*found]) == 1


def test_coroutines_leave_a_silent_connection(proxy, namespace, task, finish):
    async def count(values):
        return len([value async for value in values])

    async def wait_together():
        async with AsyncClient(proxy.url, namespace=namespace, timeout=2) as client:
            await client.status(task)
            proxy.forget_connections()
            finish()
            waits = [count(wait(client, task, how)) for how in ("stream", "watch")]
            return await asyncio.gather(wait(client, task, "result"), *waits)

    assert asyncio.run(wait_together()) == [None, 1, 1]


def pass_outage(events, monkeypatch):
    """Reads the comments of an outage that lasts longer than the client's timeout."""
    monkeypatch.setattr(stream, "_QUIET_S", TIMEOUT_S)
    assert [next(events)[0] for _ in range(2)] == [":"] * 2


def begin(client, task, monkeypatch):
    """Returns the events of a stream that has found its task."""
    events = client.stream(task, timeout=LONG_S).sse()
    monkeypatch.setattr(stream, "_QUIET_S", 0.0)
    assert [next(events)[0] for _ in range(2)] == [":"] * 2
    return events


def check_rest(events):
    piece, end = (event for event in events if event[0] != ":")
    assert piece.endswith("data: 7\n\n")
    assert end == 'event: end\ndata: "completed"\n\n'


def test_a_stream_waits_through_a_restart_and_keeps_its_comments(fresh_server, monkeypatch):
    with (
        Client(fresh_server.url, timeout=TIMEOUT_S) as client,
        Client(fresh_server.url, timeout=LONG_S) as other,
    ):
        task = other.enqueue("job")
        events = begin(client, task, monkeypatch)
        fresh_server.kill()
        pass_outage(events, monkeypatch)
        fresh_server.start()
        with connect(fresh_server.url) as redis:
            redis.hset(client.core.namespace.queue(task.queue).task(task.id), mapping=FINISHED)
        check_rest(events)


def test_a_stream_that_begins_during_an_outage_waits(proxy, namespace, task, finish):
    finish()
    proxy.mode = "mute"
    with Client(proxy.url, namespace=namespace, timeout=TIMEOUT_S) as client, ThreadPoolExecutor() as threads:
        pieces = threads.submit(list, client.stream(task, timeout=LONG_S))
        wait_until(lambda: proxy.accepted >= 2 or pieces.done(), what="a second connection")
        proxy.mode = "pass"
        assert pieces.result(LONG_S) == [7]


def test_a_stream_reports_an_outage_that_lasts_until_its_timeout(proxy, namespace, task, redis):
    redis.hset(f"{namespace}:{{default}}:t:{task.id}", mapping=FINISHED | {Field.STATE: int(State.ACTIVE)})
    with Client(proxy.url, namespace=namespace, timeout=2) as client:
        pieces = iter(client.stream(task, timeout=0.1))
        assert next(pieces) == 7
        proxy.mode = "refuse"
        with pytest.raises(BrokerUnavailable):
            next(pieces)


def test_a_stream_that_never_reaches_its_server_gives_up(proxy, monkeypatch):
    proxy.mode = "refuse"
    monkeypatch.setattr(stream, "_QUIET_S", 0.0)
    with Client(proxy.url, timeout=TIMEOUT_S) as client, pytest.raises(BrokerUnavailable):
        next(iter(client.stream("a")))
