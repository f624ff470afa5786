"""A worker that is leaving a slot to others learns of a new task in that queue."""

import asyncio
from types import SimpleNamespace

from chronosd.broker.tasks.consume import FlowFacts
from chronosd.ipc.board import Board
from chronosd.ipc.tally import cells_needed
from chronosd.worker import spread
from tests.support.rigs.state import make_worker
from tests.support.waiting import LONG_S


def test_a_new_task_makes_the_worker_fetch_again(bench, bench_url, monkeypatch):
    without_timers = SimpleNamespace(call_later=lambda *_: SimpleNamespace(cancel=bool))
    monkeypatch.setattr(spread, "asyncio", SimpleNamespace(get_running_loop=lambda: without_timers))
    board = Board.create(None, 8, consumer="w", queues=["q"], tally_cells=cells_needed(1))
    queues = {"q": {"per_key": {"ordered": True}}}
    worker = make_worker(board, namespace=bench.namespace.prefix, redis_url=bench_url, queues=queues)
    ended = SimpleNamespace(queue=0, flow=FlowFacts(slot=b"a"), cpu_s=1.0)
    worker.spreader.review({0: [ended]}, (), is_core_busy=True)
    assert worker.spreader.queue == 0
    worker.watcher.report(0, SimpleNamespace(newest=b"0-0", tasks=[]))
    bench.add("new")

    async def watch():
        async with asyncio.timeout(LONG_S):
            while 0 not in worker.picker.non_empty_queues():
                worker.wake.clear()
                worker.watcher.watch([0])
                await worker.wake.wait()
        await worker.watcher.aclose()

    worker.picker.report(0, 1, 0)
    asyncio.run(watch())
    board.close()
    assert worker.spreader.queue is None
