"""The task in Celery, with its default pool, and Redis as broker and result backend."""

import os
import time

from celery import Celery

app = Celery("live", broker=os.environ["BENCH_URL"], backend=os.environ["BENCH_URL"])


@app.task(name="nap")
def nap(seconds):
    time.sleep(seconds)
    return time.time()
