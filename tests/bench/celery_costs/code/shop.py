"""The application of tests.bench.celery_costs. It is empty unless the Django project is on the path."""

import gc
import json
import os
import time
from functools import cache
from importlib.util import find_spec

from celery import Celery, signals

from tests.support.apps.ledger import Ledger

HAS_DJANGO = find_spec("mysite") is not None
if HAS_DJANGO:
    os.environ["DJANGO_SETTINGS_MODULE"] = "mysite.settings"

app = Celery("shop")
app.conf.update(json.loads(os.environ["SHOP_SETTINGS"]))
app.autodiscover_tasks()
ledger = Ledger.of_environment()

if app.conf.get("shop_freezes"):
    signals.worker_before_create_process.connect(lambda **_: gc.freeze(), weak=False)


@signals.worker_process_init.connect
def note_worker(**_: object) -> None:
    ledger.write("start", "worker")


@app.task
def notify(*args: object, **kwargs: object) -> None:
    """Is only sent, and never runs."""


@app.task(name="shop.orders.tasks.send_order_confirmation", queue="notifications")
def confirm(order_id: int) -> None:
    """Is only sent too. chronosd stores the names of the task and the queue more often than Celery does."""


@app.task
def work(number: int) -> None:
    if HAS_DJANGO:
        from django.apps import apps

        models = apps.get_models()
        models[number % len(models)].objects.filter(pk=number).first()
    ledger.write("start", "work")


@cache
def templates() -> bytes:
    return b"x" * (20 << 20)


@app.task
def render() -> None:
    """Leaves its worker larger, as caches and late imports do."""
    templates()
    time.sleep(0.5)
    ledger.write("start", "rendered")


@app.task
def collect(workers: int) -> None:
    """Occupies its worker until all have collected, so that each worker gets one of these tasks."""
    gc.collect()
    ledger.write("start", "collected")
    while ledger.path.read_bytes().count(b"collected") < workers:
        time.sleep(0.1)
