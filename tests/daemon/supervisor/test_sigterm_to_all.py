"""A platform that stops the daemon by sending SIGTERM to every process, as Heroku does."""

import contextlib
import os
import signal

import psutil
import pytest

from chronosd.task import State
from tests.support.interfaces.scrape import address, get
from tests.support.waiting import wait_until

HANDLERS = """
import asyncio, os, subprocess, tempfile, time
from chronosd import SkipRetry
from tests.support.apps.jobs import ledger

SHARED = tempfile.TemporaryDirectory(prefix="shared", dir=".")
COMMAND = ["sleep", "600"]

def checks(task):
    subprocess.run(COMMAND, check=True)

def own_error(task):
    raise RuntimeError(f"conversion failed: {subprocess.call(COMMAND)}")

async def awaits(task):
    process = await asyncio.create_subprocess_exec(*COMMAND)
    raise RuntimeError(f"conversion failed: {await process.wait()}")

async def blocks(task):
    own_error(task)

async def awaits_checked(task):
    await asyncio.to_thread(checks, task)

def pays(task):
    subprocess.run(["true"])
    ledger.write("start", task.id)
    while not os.path.exists("fail"):
        time.sleep(0.01)
    raise TimeoutError("the bank is silent")

def gives_up(task):
    subprocess.call(COMMAND)
    raise SkipRetry("never twice")

def has_no_child(task):
    ledger.write("start", task.id)
    while not os.path.exists("fail"):
        time.sleep(0.01)
    raise RuntimeError("its own fault")
"""
MAIN_THREAD = {"pools": {"one": {"queues": ["default"], "concurrency": 1, "workers": 1}}}


@pytest.fixture
def running(daemon, client):
    """Starts a daemon with one task, by default without retries; returns both."""

    def start(kind, entry=None, args=(), max_retry=0, **config):
        handlers = {"handlers": {kind: {"import": f"handlers:{kind}", **(entry or {})}}}
        one = daemon(handlers=HANDLERS, config=handlers | config, args=args).start()
        return one, client.enqueue(kind, max_retry=max_retry)

    return start


def child_of_task(one):
    def find():
        with contextlib.suppress(psutil.Error):
            return [child for child in psutil.Process(one.pid).children(True) if child.name() == "sleep"]

    return wait_until(find, what="the task's child")[0]


def terminate_all(one):
    """In the order of their start. Returns the daemon's exit code."""
    for process in [psutil.Process(one.pid), *psutil.Process(one.pid).children(recursive=True)]:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.terminate()
    return one.wait()


@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        ("checks", {}),
        ("checks", {"entry": {"retry_on": "OSError"}}),
        ("checks", {"args": ["--in-process"]}),
        ("awaits_checked", {}),
        ("own_error", {"max_retry": 1}),
        ("own_error", {"max_retry": 1, **MAIN_THREAD}),
        ("awaits", {"max_retry": 1}),
        ("blocks", {"max_retry": 1}),
    ],
)
def test_a_task_whose_child_is_terminated_too_uses_up_no_retry(running, inspector, kind, settings):
    one, task = running(kind, **settings)
    child_of_task(one)
    assert terminate_all(one) == 0
    found = inspector.show_task("default", task.id)
    assert (found.state in (State.RETRY, State.PENDING), found.message.retried) == (True, 0)
    assert found.message.last_err.startswith("interrupted by a stop: ")
    assert [line for line in one.log_records() if line["level"] == "error"] == []


def test_a_task_may_still_reject_itself(running, inspector):
    one, task = running("gives_up")
    child_of_task(one)
    assert terminate_all(one) == 0
    assert inspector.show_task("default", task.id).state is State.ARCHIVED


def test_a_child_that_is_terminated_during_an_ordinary_stop_fails_its_task(running, inspector):
    one, task = running("checks")
    child = child_of_task(one)
    one.send(signal.SIGTERM)
    wait_until(lambda: one.log_records("draining"))
    child.terminate()
    assert one.wait() == 0
    assert inspector.show_task("default", task.id).state is State.ARCHIVED


@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        ("has_no_child", {"max_retry": 1}),
        ("pays", {"max_retry": 0}),
        ("pays", {"max_retry": 5, "entry": {"retry_on": "ConnectionError"}}),
    ],
)
def test_a_failure_counts_without_a_process_or_if_retries_are_forbidden(running, inspector, kind, settings):
    one, task = running(kind, **settings)
    wait_until(one.ledger.starts)
    os.kill(one.worker_pids()[0], signal.SIGTERM)
    wait_until(lambda: one.ask("status")["workers"][0]["state"] == "draining")
    (one.directory / "fail").touch()
    error = wait_until(lambda: inspector.show_task("default", task.id).message.last_err)
    assert error in ("RuntimeError: its own fault", "TimeoutError: the bank is silent")
    assert (inspector.show_task("default", task.id).state is State.ARCHIVED) is (kind == "pays")


def test_the_stop_logs_no_error_and_the_template_runs_the_exit_hooks(daemon):
    config = {"handlers": {"checks": "handlers:checks"}, "preload": True, "http": {"listen": "127.0.0.1:0"}}
    one = daemon(handlers=HANDLERS, config=config, redis_url="embedded://").start()
    assert get(address(one), "/livez")[0] == 200
    (shared,) = one.directory.glob("shared*")
    assert terminate_all(one) == 0
    assert [line for line in one.log_records() if line["level"] == "error"] == []
    assert not shared.exists()
