"""Faults that meet two cycles under way neither lose, strand nor repeat a task."""

import pytest

from chronosd.ipc.board import Cell
from tests.support.waiting import wait_until

HANDLERS = """
from chronosd.worker import pipelining, prefetch
prefetch.PREFETCH_S = 60  # it prefetches however slow the machine is

async def _send(worker, under_way, send=pipelining._send):
    await send(worker, under_way)
    if len(under_way) == 2:
        ledger.write("overlap", "-")
pipelining._send = _send

async def on_loop(task):
    ledger.write("start", task.id)

def in_thread(task):
    ledger.write("start", task.id)
"""


@pytest.mark.parametrize("kind", ["on_loop", "in_thread"])
def test_a_connection_that_breaks_after_any_command_costs_no_task(worker, proxy, kind):
    one = worker(HANDLERS, url=proxy.url, concurrency=32, log={"level": "info"}).start()
    ids = []
    for commands in range(10, 16):
        one.wait_blocked()
        proxy.cut_after(commands)
        ids += one.enqueue_many(kind, 1000)
        one.wait_settled(30)
        assert proxy.has_cut
    assert one.ledger.entries("overlap")
    assert one.ledger.starts() == dict.fromkeys(ids, 1)
    assert (one.succeeded(), one.count(Cell.LEASES_LOST)) == (len(ids), 0)


def test_a_worker_that_stops_fetching_hands_back_what_both_cycles_bring(worker):
    one = worker(HANDLERS, log={"level": "info"})
    one.enqueue_many("on_loop", 10_000)
    one.start()
    wait_until(lambda: one.ledger.entries("overlap"), what="two cycles under way")
    one.link.send({"t": "quiet"})
    wait_until(lambda: one.board.state.name == "QUIET" and not one.pending(), what="nothing pending")
    assert one.ledger.starts().total() + one.redis.xlen(one.queue.stream) == 10_000
