"""One Celery application on its defaults, for Celery's worker and for chronosd: see peer_celery.py."""

import time
from pathlib import Path

from celery import Celery
from work import SHAPE, URL, run

WORKER, *OPTIONS = SHAPE.worker.split()

app = Celery("bench", broker=URL, backend=URL if SHAPE.stores_results else None)
if WORKER == "chronosd":
    app.conf.broker_transport = "chronosd.contrib.celery:Transport"


@app.task
def job(i):
    run(i)


def enqueue(numbers):
    """Prints the CPU seconds of one call. The first tenth, which imports and connects, is left out."""
    if WORKER == "chronosd":
        _write_config()
    first, rest = numbers[: len(numbers) // 10], numbers[len(numbers) // 10 :]
    for i in first:
        job.delay(i)
    began_s = time.process_time()
    for i in rest:
        job.delay(i)
    print((time.process_time() - began_s) / len(rest))


def _write_config():
    lines = [f"redis: {URL}", "queues: [celery]", f"celery: {__name__}:app"]
    Path("chronos.yaml").write_text("\n".join([*lines, *(option.replace("=", ": ") for option in OPTIONS)]))


def command():
    if WORKER == "chronosd":
        return ["chronosd", "run"]
    return ["celery", "-A", __name__, "worker", *(f"--{option}" for option in OPTIONS)]
