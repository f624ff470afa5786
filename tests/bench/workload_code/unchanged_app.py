"""One Celery application on its defaults, for Celery's worker and for chronosd: see peer_celery.py."""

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
    if WORKER == "chronosd":
        _write_config()
    for i in numbers:
        job.delay(i)


def _write_config():
    lines = [f"redis: {URL}", "queues: [celery]", f"celery: {__name__}:app"]
    Path("chronos.yaml").write_text("\n".join([*lines, *(option.replace("=", ": ") for option in OPTIONS)]))


def command():
    if WORKER == "chronosd":
        return ["chronosd", "run"]
    return ["celery", "-A", __name__, "worker", *(f"--{option}" for option in OPTIONS)]
