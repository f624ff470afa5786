"""The Celery application of the lifecycle tests. It is copied to ``shop.py``, and runs on both systems.

Each start-up hook creates the kinds of state that real hooks create: a value in memory, a thread-local, a
context variable, a thread, and a lock that simulates a listening port. Later hooks and tasks record which of
these they find.
"""

import asyncio
import atexit
import contextvars
import json
import logging
import multiprocessing
import os
import signal
import sys
import threading
import time
from functools import partial
from pathlib import Path

import billiard
from celery import Celery, Task, _state, bootsteps, signals
from celery.utils.dispatch import Signal

from tests.support.lifecycle.journal import Journal, part_of
from tests.support.lifecycle.setups import MAX_MEMORY_KIB

START_UP_HOOKS = (
    "import",
    "celeryd_init",
    "worker_init",
    "celeryd_after_setup",
    "worker_process_init",
    "worker_step.start",
    "consumer_step.start",
    "worker_ready",
)

app = Celery("shop")
app.conf.update(json.loads(Path("celery.json").read_text()))
journal = Journal(Path.cwd())
release = int(Path("release").read_text())

memory = set()
thread_local = threading.local()
context = contextvars.ContextVar("marks", default=frozenset())
threads = {}
ballast = []


# -- hooks ----------------------------------------------------------------------------------------------


def leave_mark(name):
    memory.add(name)
    setattr(thread_local, name, True)
    context.set(context.get() | {name})


def find_marks():
    return {
        "memory": sorted(memory),
        "thread_locals": sorted(vars(thread_local)),
        "context": sorted(context.get()),
        "threads": sorted(name for name, thread in threads.items() if thread.is_alive()),
        "in_main_thread": threading.current_thread() is threading.main_thread(),
    }


def record_hook(name):
    unreleased = set(journal.tasks.held()) - set(journal.released())
    # The other tasks start as soon as one process is ready, and so race with the hooks of the rest.
    beside = {part_of(task) for task in unreleased} & {"victim", "bystander"}
    facts = {"release": release, "beside": sorted(beside), **find_marks()}
    if name in START_UP_HOOKS:
        leave_mark(name)
        threads[name] = threading.Thread(target=time.sleep, args=[3600], daemon=True)
        threads[name].start()
        journal.ports.take(f"{name} {release}")
        facts["at_once"] = sum(port.split()[0] == name for port in journal.ports.held())
    journal.write(name, **facts)


def task_id_in(arguments):
    """The task that a signal is about, or None."""
    if request := arguments.get("request"):
        return request.id
    if headers := arguments.get("headers"):
        return headers["id"]
    sender = arguments["sender"]
    return arguments.get("task_id") or (sender.request.id if isinstance(sender, Task) else None)


def receive(name, /, **arguments):
    if name == "heartbeat_sent":  # the number of further beats depends on the time
        signals.heartbeat_sent.disconnect(dispatch_uid=name)
    if task_id := task_id_in(arguments):
        journal.write(name, task_id)
    else:
        record_hook(name)


class RecordingStep(bootsteps.StartStopStep):
    def __init__(self, parent, **options):
        record_hook(f"{self.name}.init")

    def create(self, parent):
        record_hook(f"{self.name}.create")

    def start(self, parent):
        record_hook(f"{self.name}.start")

    def close(self, parent):
        record_hook(f"{self.name}.close")

    def stop(self, parent):
        record_hook(f"{self.name}.stop")

    def terminate(self, parent):
        record_hook(f"{self.name}.terminate")

    def shutdown(self, parent):
        record_hook(f"{self.name}.shutdown")


class WorkerStep(RecordingStep):
    name = "worker_step"
    # without requirements, Celery starts the steps in a random order
    requires = ("celery.worker.components:Pool", "celery.worker.components:Beat")


class ConsumerStep(RecordingStep):
    name = "consumer_step"
    requires = ("celery.worker.consumer:Tasks", "celery.worker.consumer:Heart")


# -- tasks ----------------------------------------------------------------------------------------------


class RecordingTask(Task):
    def before_start(self, task_id, *_):
        journal.write("before_start", task_id)

    def on_success(self, value, task_id, *_):
        journal.write("on_success", task_id)

    def on_retry(self, error, task_id, *_):
        journal.write("on_retry", task_id)

    def on_failure(self, error, task_id, *_):
        journal.write("on_failure", task_id)

    def after_return(self, state, value, task_id, *_):
        journal.write("after_return", task_id)


def surroundings(request):
    process = billiard.current_process()
    return {
        "ports": journal.ports.held(),
        "program": sys.argv[1],
        "node": request.hostname.partition("@")[0],
        "is_direct_call": bool(request.called_directly or request.is_eager),
        "current_app": _state.get_current_app().main,
        "process_index": getattr(process, "index", None),
        "process_name": process.name.partition("-")[0],
        "may_have_children": not multiprocessing.current_process().daemon,
        "may_wait_for_results": not _state.task_join_will_block(),
        "has_event_loop": asyncio._get_running_loop() is not None,
        "has_alarm": any(signal.getitimer(signal.ITIMER_REAL)),
        "log_level": logging.getLogger().level,
        **find_marks(),
    }


def is_first_run(task_id):
    try:
        Path(f"started {task_id}").touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


@app.task(base=RecordingTask, bind=True)
def hold(self, action=None):
    """Occupies a slot until the test releases it. A second run returns at once."""
    task_id = self.request.id
    if not is_first_run(task_id):
        journal.write("rerun", task_id, retries=self.request.retries)
        return
    lock = journal.tasks.take(task_id)
    try:
        if action == "grow":
            ballast.append(b"x" * MAX_MEMORY_KIB * 1024)
        details = surroundings(self.request) if part_of(task_id) in ("reporter", "filler") else {}
        leave_mark("task")
        journal.write(
            "run",
            task_id,
            release=release,
            queue=self.request.delivery_info["routing_key"],
            at_once=len(journal.tasks.held()),
            after_ready=f"worker_ready {release}" in journal.ports.held(),
            **details,
        )
        while task_id not in journal.released():
            time.sleep(0.1)
    finally:
        os.close(lock)
    journal.write("end", task_id)
    if action == "fail":
        raise ValueError("as planned")
    if action == "retry":
        raise self.retry(countdown=0)


@app.task
def fill():
    """Does nothing, but counts towards ``--max-tasks-per-child``."""


for name, value in vars(signals).items():
    if isinstance(value, Signal) and (name != "setup_logging" or app.conf.probe_sets_up_logging):
        value.connect(partial(receive, name), weak=False, dispatch_uid=name)
app.steps["worker"].add(WorkerStep)
app.steps["consumer"].add(ConsumerStep)
atexit.register(record_hook, "atexit")
record_hook("import")
