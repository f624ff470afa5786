"""The application of tests.bench.celery_faults. Only its settings differ between Celery and chronosd."""

import json
import multiprocessing
import os
import signal
import time

from celery import Celery, signals

from tests.support.apps.ledger import Ledger

app = Celery("shop")
app.conf.update(json.loads(os.environ["SHOP_SETTINGS"]))
ledger = Ledger.of_environment()


@signals.worker_process_init.connect
def note_worker(**_):
    ledger.write("start", "worker")


@signals.beat_init.connect
def note_beat(**_):
    ledger.write("start", "beat")


@app.task(ignore_result=True)
def work(name, seconds=0):
    with ledger.run(name):
        time.sleep(seconds)


@app.task
def with_result(name):
    ledger.write("start", name)


@app.task(default_retry_delay=1)
def poison():
    ledger.write("start", "poison")
    os.kill(os.getpid(), signal.SIGKILL)


@app.task
def use_processes():
    with multiprocessing.Pool(2) as pool:
        return sum(pool.map(abs, [-1, -2, -3]))
