"""celery: prefork, two processes unless the concurrency is one."""

from celery import Celery
from common import IS_EMPTY, KEPT_S, URL, arguments, main, work

app = Celery("bench", broker=URL, backend=None if IS_EMPTY else URL)
app.conf.update(task_ignore_result=IS_EMPTY, result_expires=KEPT_S)
app.conf.update(worker_prefetch_multiplier=64, worker_send_task_events=False)


@app.task(name="order")
def order(i, customer, total):
    return work(i, customer, total)


def enqueue(count):
    with app.producer_pool.acquire() as producer:
        for i in range(count):
            order.apply_async(kwargs=arguments(i), producer=producer)


def worker(concurrency):
    quiet = ["--without-gossip", "--without-mingle", "--without-heartbeat", "-l", "ERROR"]
    app.worker_main(["worker", "-P", "prefork", "-c", str(min(concurrency, 2)), *quiet])


if __name__ == "__main__":
    main(enqueue, worker)
