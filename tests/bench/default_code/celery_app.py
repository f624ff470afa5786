"""Celery with only a broker and a time limit."""

import work
from celery import Celery
from load import TIMEOUT_S

app = Celery("bench", broker=work.URL)
computing = app.task(work.computing, time_limit=TIMEOUT_S)
waiting = app.task(work.waiting, time_limit=TIMEOUT_S)


def enqueue(tasks):
    for function, i in tasks:
        function.delay(i)


def command():
    return ["celery", "-A", __name__, "worker", *(f"--{option}" for option in work.LOAD.options)]
