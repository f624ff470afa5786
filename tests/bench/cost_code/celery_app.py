"""Celery without results, and without the gossip and heartbeats that an idle worker sends by default."""

import os

from celery import Celery

app = Celery("bench", broker=os.environ["PEERS_URL"])
app.conf.update(task_ignore_result=True, task_default_queue="default")


@app.task
def notify(user: int, address: str, urgent: bool) -> None:
    os.mkdir("ran")


enqueue = notify.delay


def command(queues):
    quiet = ["--without-gossip", "--without-mingle", "--without-heartbeat"]
    return ["celery", "-A", __name__, "worker", "-c", 1, "-Q", ",".join(queues), *quiet]
