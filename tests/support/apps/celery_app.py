"""A Celery application that knows nothing of chronosd.

`CeleryProject` copies this file, and provides its settings and environment variables.
"""

import json
import os
import signal
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from urllib.error import HTTPError

from celery import Celery, signals
from celery.exceptions import Ignore, Reject, Retry, SoftTimeLimitExceeded
from kombu import Exchange, Queue

from tests.support.apps.ledger import Ledger

app = Celery("shop")
app.conf.update(json.loads(Path("celery.json").read_text()))
app.conf.task_queues = [
    Queue("celery", routing_key="celery"),
    Queue("feeds", Exchange("news", type="topic"), routing_key="feed.#"),
]
ledger = Ledger.of_environment()


def note(what, task_id="-", text=""):
    ledger.write(what, task_id, note=text)


def wait_for_file(name):
    while not os.path.exists(name):
        time.sleep(0.01)


@app.task
def add(x, y):
    return x + y


@app.task
def total(values):
    return sum(values)


@app.task
def echo(value=None, **_):
    return value


@app.task(bind=True)
def describe(self):
    request = self.request
    return {
        "is_main_thread": threading.current_thread() is threading.main_thread(),
        "routing_key": request.delivery_info["routing_key"],
        "tenant": request.get("tenant"),
        "is_eager": request.is_eager,
        "has_own_id": request.id == request.root_id,
    }


@app.task(bind=True)
def record(self, label=""):
    note("start", self.request.id, label)


def look_up(key):
    return {}[key]


@app.task(bind=True)
def fail_unless(self, file):
    note("start", self.request.id)
    return 1 if os.path.exists(file) else look_up("customer")


@app.task(throws=(ValueError,))
def expected_failure():
    raise ValueError("expected")


@app.task(bind=True, max_retries=3)
def flaky(self, failures):
    note("start", self.request.id)
    # Celery sends a retry before it stores the state RETRY, which could overwrite the final one.
    while sum(entry.id == self.request.id for entry in ledger.entries("task_retry")) < self.request.retries:
        time.sleep(0.01)
    if self.request.retries < failures:
        raise self.retry(countdown=0)
    return self.request.retries


@app.task(bind=True, autoretry_for=(ConnectionError,), max_retries=2, default_retry_delay=3600)
def calls_service(self, file):
    note("start", self.request.id)
    if not os.path.exists(file):
        raise ConnectionError(f"refused {self.request.retries}")


@app.task(bind=True, default_retry_delay=3600)
def retries_once(self, how):
    note("start", self.request.id)
    if self.request.retries:
        return None
    if how == "unpicklable":
        try:
            raise HTTPError("/mail", 503, "Busy", None, None)
        except HTTPError as error:
            raise self.retry(exc=error) from error
    if how in ("handles", "returns"):
        try:
            look_up("customer")
        except KeyError:
            self.retry(throw=how == "handles")
        return None
    if how in ("swallows", "dies"):
        with suppress(Retry):
            self.retry()
        return os.kill(os.getpid(), signal.SIGKILL) if how == "dies" else None
    options = {"names": {"exc": ValueError("named")}, "moves": {"queue": "feeds", "routing_key": "feed.rss"}}
    raise self.retry(**options.get(how, {}))


@app.task(bind=True)
def replaced(self, x):
    return self.replace(add.s(x, 100))


@app.task(bind=True)
def ignored(self):
    self.update_state(state="DONE", meta={"by": "hand"})
    raise Ignore


@app.task(bind=True, acks_late=True)
def requeued_once(self):
    if not self.request.delivery_info["redelivered"]:
        raise Reject("again", requeue=True)
    return "second delivery"


@app.task
def waits_for_another():
    return add.delay(1, 1).get()


@app.task(soft_time_limit=0.2)
def cleans_up():
    try:
        wait_for_file("never")
    except SoftTimeLimitExceeded:
        return "cleaned up"


@app.task(bind=True)
def hold(self, file):
    note("start", self.request.id)
    wait_for_file(file)
    return "released"


@app.task(bind=True, acks_late=True)
def hold_late(self, file):
    note("start", self.request.id)
    wait_for_file(file)
    return "released"


@app.task(bind=True, time_limit=0.3)
def unstoppable(self):
    while True:
        try:
            note("unstoppable", self.request.id)
            time.sleep(60)
        except BaseException:
            continue


def die(self, times):
    note("start", self.request.id)
    if ledger.starts()[self.request.id] <= times:
        os.kill(os.getpid(), signal.SIGKILL)
    return "survived"


crash = app.task(bind=True, name="crash")(die)
crash_late = app.task(bind=True, name="crash_late", acks_late=True)(die)
crash_rejected = app.task(bind=True, name="crash_rejected", acks_late=True, reject_on_worker_lost=True)(die)


@app.task
def exits():
    sys.exit(3)


def work(self, seconds):
    note("start", self.request.id, self.name)
    time.sleep(seconds)
    return 1


early = app.task(bind=True, name="early")(work)
late = app.task(bind=True, name="late", acks_late=True)(work)


@app.task
def errback(request, error, _traceback):
    note("errback", request.id, type(error).__name__)


@signals.task_failure.connect
def on_failure(task_id, exception, **_):
    note("task_failure", task_id, type(exception).__name__)


@signals.task_retry.connect
def on_retry(request, **_):
    note("task_retry", request.id)


@signals.task_revoked.connect
def on_revoked(request, terminated, expired, **_):
    note("task_revoked", request.id, "terminated" if terminated else "expired" if expired else "revoked")


def noting(name):
    def receiver(**_):
        note("signal", name, threading.current_thread().name)

    getattr(signals, name).connect(receiver, weak=False)


for name in ("celeryd_init", "worker_init", "worker_ready", "worker_process_init", "worker_process_shutdown"):
    noting(name)

if os.path.exists("more.py"):
    exec(Path("more.py").read_text())
