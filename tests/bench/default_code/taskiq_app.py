"""taskiq with only a broker and a time limit.

Its limit includes the wait for a thread, so a task can time out without starting: it counts as unfinished.
"""

import asyncio

import work
from taskiq_redis import RedisStreamBroker

broker = RedisStreamBroker(work.URL)
computing = broker.task(timeout=work.LOAD.timeout_s)(work.computing)
waiting = broker.task(timeout=work.LOAD.timeout_s)(work.waiting)


def enqueue(tasks):
    async def send():
        await broker.startup()
        for function, i in tasks:
            await function.kiq(i)
        await broker.shutdown()

    asyncio.run(send())


def command():
    return ["taskiq", "worker", f"{__name__}:broker"]
