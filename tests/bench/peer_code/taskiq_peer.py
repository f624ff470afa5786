"""taskiq on Redis Streams, as many read ahead as run at a time."""

import os

import uvloop
from common import IS_EMPTY, KEPT_S, URL, arguments, gathered, main, work
from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

broker = RedisStreamBroker(URL, xread_count=int(os.environ["PEERS_CONCURRENCY"]))
if not IS_EMPTY:
    broker = broker.with_result_backend(RedisAsyncResultBackend(URL, result_ex_time=KEPT_S))


@broker.task(task_name="order")
async def order(i: int, customer: str, total: float) -> dict | None:
    return work(i, customer, total)


def enqueue(count):
    async def go():
        await broker.startup()
        await gathered(count, lambda i: order.kiq(**arguments(i)))
        await broker.shutdown()

    uvloop.run(go())


def worker(concurrency):
    from taskiq.api import run_receiver_task

    async def go():
        broker.is_worker_process = True
        await run_receiver_task(
            broker, max_async_tasks=concurrency, max_prefetch=concurrency, run_startup=True
        )

    uvloop.run(go())


if __name__ == "__main__":
    main(enqueue, worker)
