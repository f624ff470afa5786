"""A burst is spread over the workers of a pool, and no sibling keeps tasks from starting."""

import os
import signal
from collections import Counter
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.waiting import wait_until

HANDLERS = """
import threading
from tests.support.apps.ledger import Ledger
ledger = Ledger.of_environment()

def hold(task):
    with ledger.run(task.id):
        threading.Event().wait()

def quick(task):
    with ledger.run(task.id):
        pass
"""
NEVER_EXCLUDE = """
# A worker that an overloaded machine has paused must not pass for a blocked one.
from chronosd.worker import balance
balance.WAIT_S = balance.COMPUTING_WAIT_S = 600
"""


@pytest.fixture
def start(daemon):
    def make(prelude=NEVER_EXCLUDE, **keys):
        config = {"handlers": {"hold": "handlers:hold", "quick": "handlers:quick"}, "concurrency": 64, **keys}
        return daemon(handlers=prelude + HANDLERS, config=config).start()

    return make


def shares(one, total):
    """How many tasks each worker has started, once all have started."""
    wait_until(lambda: len(one.ledger.starts()) == total, what=f"{total} starts")
    return sorted(Counter(entry.pid for entry in one.ledger.entries("start")).values())


@pytest.mark.parametrize("arrival", ["at once", "one by one", "due together"])
def test_no_worker_takes_more_than_one_task_beyond_its_share(start, client, arrival):
    one, total = start(workers=8), 0
    for count in (16, 48, 136):
        if arrival == "one by one":
            for _ in range(count):
                client.enqueue("hold", {})
        else:
            due = {"at": datetime.now(UTC) + timedelta(seconds=0.2)} if arrival == "due together" else {}
            client.enqueue_many([("hold", {}, due)] * count)
        total += count
        assert max(shares(one, total)) <= total // 8 + 1


@pytest.mark.parametrize("settings", [{}, {"rate_limit": "1000/s"}], ids=["unlimited", "limited"])
def test_tasks_that_wait_for_the_daemon_are_spread_over_their_pool_alone(start, client, settings):
    client.enqueue_many([("hold", {}, {"queue": "ocr"})] * 12)
    one = start(queues={"default": 1, "ocr": settings}, pools={"heavy": {"queues": ["ocr"], "workers": 3}})
    assert max(shares(one, 12)) <= 5


@pytest.mark.parametrize("number", [signal.SIGSTOP, signal.SIGKILL], ids=["blocked", "dead"])
def test_the_share_of_a_sibling_that_does_not_fetch_falls_to_the_others(start, client, number):
    one = start("", workers=2)
    one.write_handlers("import time; time.sleep(600)")  # no replacement becomes ready
    os.kill(one.wait_workers(2)[0], number)
    client.enqueue_many([("hold", {})] * 30)
    # its blocking read may still have claimed one, which the supervisor requeues later
    wait_until(lambda: len(one.ledger.starts()) >= 29, what="the tasks in the other worker")


def test_no_task_waits_for_a_full_worker_or_behind_its_long_task(start, client):
    one = start(workers=2, concurrency=1)
    client.enqueue_many([*[("quick", {})] * 300, ("hold", {}), *[("quick", {})] * 300])
    wait_until(lambda: len(one.ledger.ends()) == 600, what="all quick tasks")


def test_an_idle_worker_with_strict_priority_waits_in_a_blocking_read(worker):
    one = worker(queues={"high": 2, "low": 1}, strict_priority=True).start()
    one.wait_blocked()
