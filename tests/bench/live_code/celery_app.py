"""The tasks in Celery, with its default pool, and Redis as broker and result backend."""

import os
import time

from celery import Celery

app = Celery("live", broker=os.environ["BENCH_URL"], backend=os.environ["BENCH_URL"])


@app.task(name="nap")
def nap(seconds):
    time.sleep(seconds)
    return time.time()


@app.task(name="ticks", bind=True)
def ticks(task, per_s, seconds):
    for _ in range(per_s * seconds):
        time.sleep(1 / per_s)
        task.update_state(state="PIECE", meta={"piece": time.time()})


@app.task(name="flood", bind=True)
def flood(task, count, size):
    for n in range(count):
        task.update_state(state="PIECE", meta={"piece": str(n).ljust(size)})
