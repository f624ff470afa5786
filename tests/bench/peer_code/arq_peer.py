"""arq."""

import asyncio

import uvloop
from arq import create_pool
from arq.connections import RedisSettings
from arq.worker import Worker
from common import KEPT_S, PORT, arguments, gathered, main, work

SETTINGS = RedisSettings(port=PORT)


async def order(ctx, i, customer, total):
    return work(i, customer, total)


def enqueue(count):
    async def go():
        pool = await create_pool(SETTINGS)
        await gathered(count, lambda i: pool.enqueue_job("order", **arguments(i)))

    uvloop.run(go())


def worker(concurrency):
    asyncio.set_event_loop(uvloop.new_event_loop())
    Worker(
        functions=[order], redis_settings=SETTINGS, max_jobs=concurrency, keep_result=KEPT_S, poll_delay=0.05
    ).run()


main(enqueue, worker)
