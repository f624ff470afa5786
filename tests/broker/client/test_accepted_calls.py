"""What a client reports is what Redis has: every accepted task, in order, and no task that was refused."""

import asyncio

from freezegun import freeze_time

from chronosd import AsyncClient, Client
from tests.support.queues.either_client import both_clients, call
from tests.support.servers.plain_client import connect
from tests.support.waiting import LONG_S


def stored(url, namespace="chronos"):
    with connect(url) as redis:
        return [fields[b"task_id"].decode() for _, fields in redis.xrange(f"{namespace}:{{default}}:stream")]


def test_calls_are_told_apart_while_the_clock_stands_still(redis_url, namespace):
    with Client(redis_url, namespace=namespace, timeout=LONG_S) as client, freeze_time("2030-01-01"):
        ids = [client.enqueue("k").id for _ in range(5)]
    assert stored(redis_url, namespace) == ids


@both_clients
def test_enqueue_many_keeps_the_order_of_plain_and_unique_tasks(kind, fresh_server):
    tasks = [("k", {"n": n}, {"unique": "1h"} if n in (501, 1700) else {}) for n in range(3000)]
    infos = call(kind(fresh_server.url, timeout=30), "enqueue_many", tasks)
    assert stored(fresh_server.url) == [info.id for info in infos]


def test_a_call_that_timed_out_before_it_was_sent_is_never_sent(proxy, redis_url, namespace):
    async def main():
        async with AsyncClient(proxy.url, namespace=namespace, timeout=1) as client:
            proxy.mode = "mute"
            calls = [client.enqueue("k", task_id=str(n)) for n in range(5000)]
            errors = await asyncio.gather(*calls, return_exceptions=True)
            proxy.mode = "pass"
        return {str(n) for n, error in enumerate(errors) if not error.maybe_enqueued}

    refused = asyncio.run(main())
    assert refused
    assert refused.isdisjoint(stored(redis_url, namespace))
