"""ArdiQ: a Rust core under an asyncio interface."""

import uvloop
from ardiq import Ardiq
from common import KEPT_S, URL, arguments, main, work


def make(concurrency):
    app = Ardiq(
        redis_url=URL,
        queue_name="bench",
        concurrency=concurrency,
        prefetch=concurrency,
        result_ttl_ms=1000 * KEPT_S,
    )

    @app.task(name="order")
    async def order(i: int, customer: str, total: float) -> dict | None:
        return work(i, customer, total)

    return app, order


def enqueue(count):
    async def go():
        app, order = make(64)
        await app.enqueue_many([order.prepare(**arguments(i)) for i in range(count)])

    uvloop.run(go())


def worker(concurrency):
    async def go():
        await make(concurrency)[0].run()

    uvloop.run(go())


main(enqueue, worker)
