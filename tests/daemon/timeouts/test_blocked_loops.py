"""A blocked event loop is charged to the task that blocks it, and `stacks` shows that task's line."""

import time

import pytest

from chronosd import State
from tests.support.apps.kinds import KINDS
from tests.support.waiting import wait_until

SOURCE = """
import asyncio, ctypes, os

def hold_gil(task):
    ctypes.PyDLL(None).sleep(task.args)

async def neighbour(task):
    open("neighbour", "a").close()
    while not os.path.exists("go"):
        await asyncio.sleep(0.05)
    await asyncio.sleep(0.2)

async def blocked(task):
    if task.args:
        await asyncio.to_thread(ctypes.PyDLL(None).sleep, 5)
    await asyncio.sleep(0.2 if task.args else 3600)

async def nap(task):
    await asyncio.sleep(task.args)

async def hang(name):
    await asyncio.Event().wait()  # hangs here

async def gatherer(task):
    await asyncio.gather(hang("a"), asyncio.sleep(0))
"""


@pytest.fixture
def start(daemon):
    def start(timeout, **keys):
        handlers = {name: f"handlers:{name}" for name in ("hold_gil", "blocked", "gatherer", "nap")}
        handlers["neighbour"] = {"import": "handlers:neighbour", "timeout": timeout}
        config = {"handlers": KINDS | handlers, "concurrency": 4, **keys}
        return daemon(handlers=SOURCE, config=config).start()

    return start


def start_neighbour(one, client):
    task = client.enqueue("neighbour", max_retry=0, retention="1h")
    wait_until((one.directory / "neighbour").exists)
    return task


def test_stacks_shows_the_line_that_holds_the_gil(start, client):
    one = start("1h")
    task = client.enqueue("hold_gil", 600)
    wait_until(lambda: "sleep(task.args)" in one.run_command("stacks", task.id).stdout)
    client.cancel(task, force=True)


def test_a_neighbour_whose_deadline_passes_during_a_block_is_not_archived(start, client, queue):
    one = start("5s", stall_timeout="7s")
    options = {"max_retry": 0, "retention": "1h"}
    tasks = [("neighbour", None, options), ("hold_gil", 600, options | {"timeout": "2s"})]
    neighbour, culprit = client.enqueue_many(tasks)
    wait_until(lambda: one.log_records("worker killed"))
    (one.directory / "go").touch()
    queue.wait_finished()
    assert (queue.ids(State.ARCHIVED), queue.ids(State.COMPLETED)) == ({culprit.id}, {neighbour.id})


def test_a_suspect_repeats_its_last_attempt_alone(start, client, queue, inspector):
    one = start("1h", stall_timeout="2s")
    neighbour = start_neighbour(one, client)
    culprit = client.enqueue("hold_gil", 600, max_retry=0)  # it is within its timeout
    wait_until(lambda: one.log_records("worker killed"))
    (one.directory / "go").touch()
    queue.wait_finished()
    assert (queue.ids(State.ARCHIVED), queue.ids(State.COMPLETED)) == ({culprit.id}, {neighbour.id})
    assert len(inspector.find_task(culprit.id).attempts) == 2


def test_a_block_extends_the_timeout_of_an_async_task_once(start, client, queue):
    start("1h", kill_grace="1m")
    options = {"max_retry": 0, "retention": "1h", "timeout": "4s"}
    blocked, endless = (client.enqueue("blocked", holds_gil, **options) for holds_gil in (True, False))
    queue.wait_finished()
    assert (queue.ids(State.COMPLETED), queue.ids(State.ARCHIVED)) == ({blocked.id}, {endless.id})


@pytest.mark.slow
def test_a_timer_that_fires_a_moment_early_does_not_lose_the_extension(start, client, queue):
    start("1h", concurrency=256)
    options = {"max_retry": 0, "retention": "1h", "timeout": "10s"}
    for _ in range(200):  # timers are rounded to milliseconds, so each task needs its own instant
        client.enqueue("nap", 11, **options)
        time.sleep(0.0093)
    client.enqueue("hold_gil", 5)
    queue.wait_finished()
    assert (len(queue.ids(State.COMPLETED)), queue.ids(State.ARCHIVED)) == (200, set())


def test_stacks_shows_where_a_branch_of_gather_hangs(start, client):
    one = start("1h")
    task = client.enqueue("gatherer")
    wait_until(lambda: "# hangs here" in one.run_command("stacks", task.id).stdout)
    client.cancel(task)
