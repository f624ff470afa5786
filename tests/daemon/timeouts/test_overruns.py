"""A handler that does not end when its time is over: its worker does, and nobody else pays for it."""

import json
import signal
import time
from collections.abc import Callable

import pytest

from chronosd import Client
from chronosd.supervisor.processes.stacks import handler_threads
from chronosd.task import State
from tests.support.apps.idle_threads import leave_idle_threads
from tests.support.daemons.daemon import Daemon
from tests.support.queues.queue_view import QueueView
from tests.support.waiting import LONG_S, PROMPT_S, wait_until

SOURCE = """
import asyncio, time
from chronosd import Task
from tests.support.apps.ledger import Ledger

ledger = Ledger.of_environment()

def thread(task: Task[dict]) -> None:
    ledger.write("start", task.id, task.attempt)
    while True:
        time.sleep(0.02)
        ledger.write("alive", task.id, task.attempt)

async def stubborn(task: Task[dict]) -> None:
    ledger.write("start", task.id, task.attempt)
    while True:
        try:
            await asyncio.sleep(0.02)
            ledger.write("alive", task.id, task.attempt)
        except BaseException:
            ledger.write("swallowed", task.id, task.attempt)
"""


@pytest.mark.parametrize("kind", ["thread", "stubborn"])
def test_it_is_ended_with_its_worker_and_no_other_task_is_charged_or_kept_waiting(
    daemon: Callable[..., Daemon], client: Client, queue: QueueView, kind: str
) -> None:
    """A timeout that only strikes the slot off the books leaves the first attempt running beside the second
    one; one that waits for the handler to heed it waits for ever."""
    overrunning = {name: {"import": f"handlers:{name}", "timeout": "1s"} for name in ("thread", "stubborn")}
    one = daemon(
        handlers=SOURCE,
        workers=2,
        concurrency=8,
        kill_grace="300ms",
        config={"handlers": {**overrunning, "count": "tests.support.apps.jobs:count"}},
    ).start()
    siblings = [info.id for info in client.enqueue_many([("count", {"sleep": 3.0}, {"max_retry": 0})] * 6)]
    wait_until(lambda: len(one.ledger.starts()) == 6, what="the siblings")
    workers = one.worker_pids()
    hang = client.enqueue(kind, {}, max_retry=1).id
    enqueued: dict[str, float] = {}
    deadline = time.monotonic() + LONG_S
    while hang not in queue.ids(State.ARCHIVED):
        task_id = client.enqueue("count", {}, max_retry=0).id
        enqueued[task_id] = time.monotonic()
        assert time.monotonic() < deadline, one.log_tail()
        time.sleep(0.04)
    queue.wait_finished()
    lateness = sorted(
        entry.at_ns / 1e9 - enqueued[entry.id]
        for entry in one.ledger.entries("start")
        if entry.id in enqueued and entry.attempt == 1
    )
    print(f"{len(lateness)} tasks enqueued meanwhile started at most {lateness[-1] * 1000:.0f} ms later")
    # half of them go to the worker that hangs; those it had when it was killed start later, in its successor
    assert lateness[-1] < PROMPT_S, "they have waited for their leases to expire"

    runs = [e for e in one.ledger.entries() if e.id == hang]
    first, second = [e for e in runs if e.what == "start"]
    assert max(e.at_ns for e in runs if e.pid == first.pid) < second.at_ns, "its attempts overlap"
    assert (second.at_ns - first.at_ns) / 1e9 > 1.3, "timeout and grace"
    others = [e for e in one.ledger.entries("start") if e.id != hang]
    assert {e.attempt for e in others} == {1}, "somebody else was charged"
    assert set(one.ledger.ends()) == {*siblings, *enqueued}
    assert queue.ids(State.ARCHIVED) == {hang}
    one.wait_workers(2, without=[pid for pid in workers if pid == first.pid])

    (_, killed) = one.log_records("worker killed")
    assert killed["tasks"] == [f"{kind} {hang}"]
    assert f"in {kind}" in killed["stack"]
    shown = one.run_command("task", "show", "default", hang, "-c", str(one.config_path), "--json")
    found = json.loads(shown.stdout)
    assert [one["error"] for one in found["attempts"]] == [
        "ran past its timeout, so its worker was killed"
    ] * 2
    assert f"in {kind}\n" in found["stack"]
    text = one.run_command("task", "show", hang, "-c", str(one.config_path)).stdout
    assert f"in {kind}" in text
    assert one.stop() == 0


def test_the_stack_of_a_killed_worker_leaves_out_threads_that_only_wait(daemon, client):
    handlers = {
        "thread": {"import": "handlers:thread", "timeout": "300ms"},
        "sync": "tests.support.apps.jobs:sync",
    }
    one = daemon(
        handlers=SOURCE, workers=1, concurrency=4, kill_grace="100ms", config={"handlers": handlers}
    ).start()
    leave_idle_threads(one, client)
    client.enqueue("thread", {}, max_retry=0)
    (killed,) = wait_until(lambda: one.log_records("worker killed"), what="the kill")
    assert len(set(handler_threads(killed["stack"]))) == 1


def test_a_stuck_thread_takes_no_capacity_for_good(
    daemon: Callable[..., Daemon], client: Client, queue: QueueView
) -> None:
    """All slots taken by threads that never end: the process is replaced, with all its slots."""
    one = daemon(
        handlers=SOURCE,
        workers=1,
        concurrency=2,
        kill_grace="100ms",
        config={
            "handlers": {
                "thread": {"import": "handlers:thread", "timeout": "300ms"},
                "sync": "tests.support.apps.jobs:sync",
            }
        },
    ).start()
    stuck = [info.id for info in client.enqueue_many([("thread", {}, {"max_retry": 0})] * 5)]
    quick = client.enqueue("sync", {}).id
    began_at = time.monotonic()
    wait_until(lambda: one.ledger.ends()[quick], what="the quick one behind five stuck ones")
    print(f"it waited {time.monotonic() - began_at:.1f} s")
    wait_until(lambda: queue.ids(State.ARCHIVED) == set(stuck), what="the end of the stuck")
    assert all(count == 1 for count in one.ledger.starts().values())
    one.wait_workers(1)
    assert one.stop() == 0


def test_on_request_the_log_shows_where_every_handler_is(
    daemon: Callable[..., Daemon], client: Client
) -> None:
    """Only the main thread was shown, which was in its event loop."""
    one = daemon(workers=1, concurrency=4).start()
    leave_idle_threads(one, client)
    for kind in ("count", "sync"):
        client.enqueue(kind, {"until": "go"})
    wait_until(lambda: len(one.ledger.starts()) == 5, what="both running")
    one.send(signal.SIGUSR1)
    (record,) = wait_until(lambda: one.log_records("stack"), what="a stack in the log")
    (one.directory / "go").touch()
    for name in ("in count", "in sync", "in run"):
        assert name in record["stack"], name
    assert len(handler_threads(record["stack"])) == 1, "threads that only wait are left out"
    assert one.stop() == 0
