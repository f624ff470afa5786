"""Prefetched tasks behind a long task keep their place, but do not wait while another worker is idle."""

import pytest

from chronosd.ipc.board import RowState
from tests.support.waiting import wait_until

HANDLERS = """
waiting = []

async def job(task):
    with ledger.run(task.id, task.attempt):
        if not waiting and has_read_ahead():  # how soon that happens depends on the machine
            waiting.append(task.id)
            await asyncio.sleep(0.3)
            ledger.write("waits", task.id)
            while not os.path.exists(ledger.path.parent / "over"):
                await asyncio.sleep(0.01)
"""
QUICK = """
async def job(task):
    ledger.write("start", task.id, task.attempt)
"""


@pytest.fixture
def stalled(worker):
    """A worker with prefetched tasks behind a long one, and the ids of the backlog."""
    process = worker(HANDLERS, concurrency=1)
    ids = process.enqueue_many("job", 2300)
    process.start()
    wait_until(lambda: process.ledger.entries("waits"), what=process.log_tail())
    return process, ids


def test_they_start_before_the_rest_of_the_backlog(stalled):
    process, ids = stalled
    (process.directory / "over").touch()
    process.wait_settled()
    assert [entry.id for entry in process.ledger.entries("start")][:-300] == ids[:-300]


def test_an_idle_worker_gets_them_without_a_charge(stalled, worker):
    process, ids = stalled
    assert process.rows(RowState.CLAIMED)
    other = worker(QUICK).start()
    wait_until(lambda: len(process.ledger.starts() + other.ledger.starts()) == len(ids))
    assert set((process.ledger.starts() + other.ledger.starts()).values()) == {1}
    assert {entry.attempt for entry in other.ledger.entries()} == {1}
    assert len(process.ledger.ends()) == len(process.ledger.starts()) - 1


def test_tasks_with_a_priority_do_not_wait_for_the_backlog_to_end(worker):
    process = worker(HANDLERS, concurrency=1)
    process.enqueue_many("job", 2300, priority=5)
    process.start()
    wait_until(lambda: process.ledger.entries("waits") and process.pending() == 1, what=process.log_tail())
    assert process.redis.xlen(process.queue.stream) == 2300 - len(process.ledger.ends())
