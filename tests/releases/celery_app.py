"""The recorded Celery application. Nothing fails or hangs once the file ``upgraded`` exists."""

import time
from pathlib import Path

from celery import Celery, signals
from celery.exceptions import Ignore

HERE = Path(__file__).parent

# the embedded server, whose full path may be too long for a socket
app = Celery("shop", backend="redis+socket:///proc/self/cwd/.chronosd/server.sock")
app.conf.broker_transport = "chronosd.contrib.celery:Transport"
app.conf.accept_content = ["json", "pickle"]
app.conf.beat_schedule = {
    name: {"task": "celery_app.echo", "schedule": every_s, "args": [name], "options": {"task_id": name}}
    for name, every_s in (("hourly", 3600), ("every three hours", 3 * 3600))
}


def is_upgraded():
    return (HERE / "upgraded").exists()


def note(effect):
    with (HERE / "effects").open("a") as file:
        file.write(f"{effect}\n")


@app.task(bind=True)
def echo(self, value):
    note(self.request.id)
    return value


@app.task
def from_form(value):
    note("from the form")
    return value


@app.task(bind=True)
def describe(self, value):
    note(self.request.id)
    return [repr(value), self.request.get("tenant")]


@app.task(bind=True)
def fail(self, value):
    note(self.request.id)
    if not is_upgraded():
        raise ValueError("not before the upgrade")
    return value


@app.task(bind=True)
def return_no_json(self):
    note(self.request.id)
    return object()


@app.task(bind=True)
def postpone(self, value):
    note(self.request.id)
    if not is_upgraded():
        raise self.retry(countdown=3600)
    return [value, self.request.retries]


def _hang(self, value):
    note(self.request.id)
    while not is_upgraded():
        time.sleep(1)
    return value


hang = app.task(_hang, name="hang", bind=True)
hang_with_acks_late = app.task(_hang, name="hang_with_acks_late", bind=True, acks_late=True)


@app.task
def errback(request, error, traceback):
    note(f"{request.id}: {type(error).__name__}")


@app.task(bind=True)
def ignore(self, values):
    note(self.request.id)
    raise Ignore


@signals.after_task_publish.connect(sender="celery_app.ignore")
def hang_after_sending(**_):
    """The chord's member is killed here, before Celery notes that the callback was sent."""
    while not is_upgraded():
        time.sleep(1)
