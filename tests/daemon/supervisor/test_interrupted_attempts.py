"""No thread or child process of an interrupted attempt runs beside the next attempt, on any host."""

import os
import re
import resource
import signal
from pathlib import Path

import pytest

from chronosd import State
from chronosd.inspector import Cancellation
from tests.support.processes import wait_gone
from tests.support.waiting import wait_until

HANDLERS = """
import asyncio, concurrent.futures, contextlib, os, subprocess, time
from tests.support.apps.ledger import Ledger

ledger = Ledger.of_environment()
own_pool = concurrent.futures.ThreadPoolExecutor()

@contextlib.asynccontextmanager
async def lifespan():
    yield
    ledger.write("exit", "lifespan")

def write_for_ever(task):
    while True:
        ledger.write("start", task.id)
        time.sleep(0.02)

async def default_thread(task):
    await asyncio.to_thread(write_for_ever, task)

async def own_thread(task):
    await asyncio.get_running_loop().run_in_executor(own_pool, write_for_ever, task)

async def async_child(task):
    child = await asyncio.create_subprocess_exec("sleep", "120")
    ledger.write("child", task.id, note=child.pid)
    await child.wait()

def sync_child(task):
    shell = subprocess.Popen("sleep 120 & echo $!; wait", shell=True, stdout=subprocess.PIPE)
    ledger.write("child", task.id, note=int(shell.stdout.readline()))
    shell.wait()

def forked_child(task):
    if (pid := os.fork()) == 0:
        time.sleep(120)
        os._exit(0)
    ledger.write("child", task.id, note=pid)
    while not os.path.exists("exit"):
        time.sleep(0.01)
    os._exit(0)

def leaves_child(task):
    ledger.write("child", task.id, note=subprocess.Popen(["sleep", "120"]).pid)
"""
KINDS = ("default_thread", "own_thread", "async_child", "sync_child", "forked_child", "leaves_child")
CONFIG = {
    "handlers": {kind: f"handlers:{kind}" for kind in KINDS},
    "queues": {"default": {"per_key": {"ordered": True}}},
    "lifespan": "handlers:lifespan",
    "shutdown_timeout": "1s",
}


def start_children(one, client, kinds):
    """Returns the pids of the processes that the tasks have started."""
    for kind in kinds:  # in turn: a fork during a Popen would keep its pipe open, and block it
        task_id = client.enqueue(kind, {}, max_retry=0).id
        wait_until(lambda task_id=task_id: task_id in {entry.id for entry in one.ledger.entries()})
    return [int(entry.note) for entry in one.ledger.entries("child")]


def test_a_stop_gives_an_ordered_key_to_another_host_only_after_its_threads_have_ended(daemon, client):
    stopping = daemon(handlers=HANDLERS, config=CONFIG).start()
    threads = ("default_thread", "own_thread")
    lines = [[client.enqueue(kind, {}, key=kind, max_retry=0).id for _ in range(2)] for kind in threads]
    wait_until(lambda: len(stopping.ledger.starts()) == 2, what="the threads")
    quick = dict.fromkeys(threads, "tests.support.apps.jobs:count")
    other = daemon(config={"handlers": quick, "queues": CONFIG["queues"]}).start()
    assert stopping.stop() == 0
    wait_until(lambda: len(other.ledger.ends()) == 4, what="all tasks on the other host")

    starts = other.ledger.entries("start")
    assert stopping.ledger.entries("start")[-1].at_ns < starts[0].at_ns
    for ids in lines:
        assert [entry.id for entry in starts if entry.id in ids] == ids
    assert len(stopping.ledger.entries("exit")) == 1


def test_a_cancelled_task_that_a_stop_interrupts_is_archived(daemon, client):
    host = daemon(handlers=HANDLERS, config=CONFIG).start()
    task_id = client.enqueue("default_thread", {}).id
    wait_until(host.ledger.starts, what="the thread")
    assert client.cancel(task_id) is Cancellation.MARKED
    assert host.stop() == 0
    assert client.status(task_id).state is State.ARCHIVED
    assert [record["task_id"] for record in host.log_records("task cancelled")] == [task_id]


@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        ("async_child", {}),
        ("sync_child", {"preload": True}),
        ("sync_child", {"pools": {"main": {"queues": ["default"], "workers": 1, "concurrency": 1}}}),
    ],
    ids=["async", "thread-preload", "main-thread"],
)
def test_shutdown_timeout_kills_child_processes(daemon, client, queue, kind, settings):
    one = daemon(handlers=HANDLERS, config=CONFIG | settings).start()
    children = start_children(one, client, [kind])
    assert one.stop() == 0
    wait_gone(children)
    assert (queue.pending(), queue.entries()) == (0, 1)


@pytest.mark.parametrize("preload", [False, True])
@pytest.mark.parametrize("death", ["supervisor killed", "worker killed", "worker exits with 0"])
def test_child_processes_die_with_their_worker(daemon, client, death, preload):
    one = daemon(handlers=HANDLERS, config=CONFIG | {"preload": preload}).start()
    children = start_children(one, client, ["async_child", "sync_child", "forked_child"])
    if death == "supervisor killed":
        one.kill()
    elif death == "worker killed":
        os.kill(one.ledger.entries("child")[0].pid, signal.SIGKILL)
    else:
        (one.directory / "exit").touch()
    wait_gone(children)


def test_a_process_that_a_finished_task_has_left_survives_a_clean_stop(daemon, client, queue):
    one = daemon(handlers=HANDLERS, config=CONFIG).start()
    (child,) = start_children(one, client, ["leaves_child"])
    queue.wait_finished()
    assert one.stop() == 0
    os.kill(child, signal.SIGTERM)  # too late if a SIGKILL is under way
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGTERM


@pytest.mark.fresh_interpreters
def test_the_supervisor_raises_its_limit_of_open_files_and_workers_keep_the_original(daemon):
    """It needs two descriptors for each worker to have the worker's child processes killed."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (500, limits[1]))
    try:
        one = daemon().start()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    pids = [one.pid, *one.worker_pids()]
    tables = [Path(f"/proc/{pid}/limits").read_text() for pid in pids]  # some builds of Python lack prlimit
    assert [int(re.search(r"Max open files +(\d+)", table)[1]) for table in tables] == [1000, 500]
