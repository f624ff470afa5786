"""The two kinds of task that every queue runs. It imports nothing of chronosd."""

import json
import os
import subprocess
import sys
import time
from contextlib import contextmanager

import compute
from load import EVENT, Load

LOAD = Load(**json.loads(os.environ["PEERS_SHAPE"]))
URL = f"redis://127.0.0.1:{os.environ['PEERS_PORT']}/0"

_events = os.open("events", os.O_WRONLY | os.O_APPEND | os.O_CREAT)


@contextmanager
def _recorded(i):
    attempt, has_returned = (i, os.getpid(), time.monotonic()), False
    os.write(_events, EVENT.pack(*attempt, 0, has_returned))
    try:
        yield
        has_returned = True
    finally:
        os.write(_events, EVENT.pack(*attempt, time.monotonic(), has_returned))


def computing(i: int) -> None:
    with _recorded(i):
        if LOAD.in_child:
            subprocess.run([sys.executable, "-IS", compute.__file__], check=True)
        else:
            compute.compute()


def waiting(i: int) -> None:
    with _recorded(i):
        if (i + 1) % LOAD.wait_every == 0:
            time.sleep(LOAD.wait_s)


def main(app):
    """Enqueues the tasks, or prints what another function of the application returns."""
    if sys.argv[1] == "enqueue":
        every = LOAD.compute_every
        app.enqueue(
            (app.computing if every and (i + 1) % every == 0 else app.waiting, i) for i in range(LOAD.tasks)
        )
    else:
        print(json.dumps(getattr(app, sys.argv[1])()))
