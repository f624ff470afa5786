"""Celery with only a broker and a time limit."""

import work
from celery import Celery

app = Celery("bench", broker=work.URL)
computing = app.task(work.computing, time_limit=work.LOAD.timeout_s)
waiting = app.task(work.waiting, time_limit=work.LOAD.timeout_s)


def enqueue(tasks):
    for function, i in tasks:
        function.delay(i)


def command():
    return ["celery", "-A", __name__, "worker", *(f"--{option}" for option in work.LOAD.options)]
