"""SAQ."""

import uvloop
from common import KEPT_S, URL, arguments, gathered, main, work
from saq import Queue, Worker


async def order(ctx, *, i, customer, total):
    return work(i, customer, total)


def enqueue(count):
    async def go():
        queue = Queue.from_url(URL)
        await queue.connect()
        await gathered(count, lambda i: queue.enqueue("order", **arguments(i), ttl=KEPT_S or -1))
        await queue.disconnect()

    uvloop.run(go())


def worker(concurrency):
    async def go():
        await Worker(Queue.from_url(URL), functions=[order], concurrency=concurrency).start()

    uvloop.run(go())


main(enqueue, worker)
