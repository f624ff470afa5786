"""Computing tasks under a limit spread over the workers, after one worker has come to hold all slots."""

import os
import signal
from collections import Counter

import pytest

from chronosd import Client
from tests.support.apps.ledger import VARIABLE
from tests.support.waiting import LONG_S, wait_until

HANDLERS = """
import os, time
from tests.support.apps.ledger import Ledger
ledger = Ledger.of_environment()
while os.path.exists("slow"):
    time.sleep(0.01)

def render(task):
    with ledger.run(task.id):
        until = time.thread_time() + 0.1
        while time.thread_time() < until:
            pass

def grow(task):
    global memory
    memory = b"x" * (300 << 20)
"""
LIMITS = {
    "kind": {"per_kind": {"render": {"max_in_flight": 2}}},
    "key": {"per_key": {"max_in_flight": 1}},
    "ordered": {"per_key": {"ordered": True}},
    "queue": {"max_in_flight": 2},
}
"""Each lets two tasks run at once."""
BACKLOG = 4000
"""It outlasts `LONG_S` on two cores."""
RECENT = 12


@pytest.fixture(
    params=[pytest.param(name, marks=pytest.mark.slow(in_gate=name == "kind")) for name in LIMITS]
)
def limit(request):
    return request.param


@pytest.fixture
def start(daemon, ledger, limit):
    def start(**keys):
        config = {
            "handlers": {"render": "handlers:render", "grow": "handlers:grow"},
            "queues": {"default": LIMITS[limit]},
            "concurrency": "auto",
            "startup_timeout": LONG_S,
        }
        return daemon(handlers=HANDLERS, config=config, env={VARIABLE: str(ledger.path)}, **keys).start()

    return start


@pytest.fixture
def tasks(ledger, limit):
    return Tasks(ledger, limit)


class Tasks:
    """A backlog of two keys, and what the ledger shows of it."""

    def __init__(self, ledger, limit):
        self.ledger, self.limit, self.dead_pids = ledger, limit, set()

    def enqueue(self, client):
        client.enqueue_many(
            ("render", {}, {"task_id": str(n)} | ({} if self.limit == "queue" else {"key": n % 2}))
            for n in range(BACKLOG)
        )

    def starts(self):
        """Each start, with the tasks that were then running. Omits the killed workers."""
        running, found = {}, []
        for entry in self.ledger.entries():
            if entry.what == "end":
                running.pop(entry.id, None)
            elif entry.pid not in self.dead_pids:
                found.append((entry, list(running.values())))
                running[entry.id] = entry
        return found

    def wait_until_crowded(self):
        """Waits for a new task that starts beside another one, in the same worker."""
        before = len(self.starts())
        wait_until(lambda: any(map(shares_worker, self.starts()[before:])), what="two tasks in one worker")

    def wait_until_spread(self):
        """Waits until two workers have each run several tasks, and one at a time. Checks limit and order."""
        before = len(self.starts())

        def is_spread():
            recent = self.starts()[before:][-RECENT:]
            counts = Counter(entry.pid for entry, _ in recent)
            return sum(count >= RECENT / 3 for count in counts.values()) == 2 and not any(
                map(shares_worker, recent)
            )

        wait_until(is_spread, what="one task in each worker")
        starts = self.starts()
        assert max(len(running) for _, running in starts) == 1
        if self.limit in ("key", "ordered"):
            assert all(
                int(entry.id) % 2 != int(other.id) % 2 for entry, running in starts for other in running
            )
        for key in (0, 1) if self.limit == "ordered" else ():
            numbers = [int(entry.id) for entry, _ in starts if int(entry.id) % 2 == key]
            assert numbers == sorted(numbers)


def shares_worker(start):
    entry, running = start
    return any(other.pid == entry.pid for other in running)


def kill_a_worker(running, tasks):
    """Its replacement loads until the survivor has both slots."""
    (running.directory / "slow").touch()
    tasks.dead_pids.add(pid := running.worker_pids()[0])
    os.kill(pid, signal.SIGKILL)
    tasks.wait_until_crowded()
    (running.directory / "slow").unlink()


@pytest.mark.slow(in_gate=True)
@pytest.mark.parametrize("limit", LIMITS)
def test_the_replacement_of_a_killed_worker_gets_a_slot(start, client, tasks):
    running = start(workers=2)
    tasks.enqueue(client)
    tasks.wait_until_spread()
    kill_a_worker(running, tasks)
    tasks.wait_until_spread()


def test_the_replacement_gets_a_slot_on_a_cluster(start, cluster, namespace, tasks):
    running = start(workers=2, redis_url=cluster.url)
    with Client(cluster.url, namespace=namespace, timeout=LONG_S) as client:
        tasks.enqueue(client)
    kill_a_worker(running, tasks)
    tasks.wait_until_spread()


def test_the_worker_that_scale_adds_gets_a_slot(start, client, tasks):
    running = start(workers=1)
    tasks.enqueue(client)
    tasks.wait_until_crowded()
    assert running.ask("scale", count=2)["ok"]
    tasks.wait_until_spread()


def test_the_successor_of_a_recycled_worker_gets_a_slot(start, client, tasks):
    running = start(workers=2, recycle={"max_memory": "250MiB"}, overlap_workers=False)
    workers = running.worker_pids()
    (running.directory / "slow").touch()
    client.enqueue("grow", {})
    wait_until(lambda: len(set(workers).intersection(running.worker_pids())) == 1, what="the worker's exit")
    tasks.enqueue(client)
    tasks.wait_until_crowded()
    (running.directory / "slow").unlink()
    tasks.wait_until_spread()


def test_a_pool_grows_by_the_worker_that_the_second_slot_needs(start, client, tasks):
    running = start(workers=1, min_workers=1)
    tasks.enqueue(client)
    tasks.wait_until_crowded()
    assert running.ask("scale", count=4)["ok"]  # only the maximum
    tasks.wait_until_spread()
    assert [record["count"] for record in running.log_records("pool grows")] == [2]


@pytest.mark.parametrize("limit", [pytest.param(name, marks=pytest.mark.slow) for name in LIMITS])
def test_a_second_daemon_gets_a_slot(start, client, tasks):
    start(workers=1)
    tasks.enqueue(client)
    tasks.wait_until_crowded()
    start(workers=1)
    tasks.wait_until_spread()


@pytest.mark.slow(in_gate=True)
@pytest.mark.parametrize("limit", ["key"])
def test_no_slot_is_kept_for_a_worker_that_was_killed_while_idle(start, client, tasks):
    running = start(workers=2)
    (running.directory / "slow").touch()
    os.kill(running.worker_pids()[0], signal.SIGKILL)
    tasks.enqueue(client)
    tasks.wait_until_crowded()
