"""dramatiq: threads."""

import time

import dramatiq
from common import IS_EMPTY, KEPT_S, URL, arguments, main, work
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

broker = RedisBroker(url=URL)
if not IS_EMPTY:
    broker.add_middleware(
        Results(backend=RedisBackend(url=URL), store_results=True, result_ttl=1000 * KEPT_S)
    )
dramatiq.set_broker(broker)


@dramatiq.actor
def order(i, customer, total):
    return work(i, customer, total)


def enqueue(count):
    for i in range(count):
        order.send(**arguments(i))


def worker(concurrency):
    dramatiq.Worker(broker, worker_threads=concurrency).start()
    while True:
        time.sleep(1)


if __name__ == "__main__":
    main(enqueue, worker)
