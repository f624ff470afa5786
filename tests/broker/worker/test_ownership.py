"""What a worker does while it asks Redis which tasks are still its own."""

import asyncio
import time
from functools import partial
from pathlib import Path
from typing import Any

from chronosd.broker.message import decode
from chronosd.handlers.loading.load import make_handler
from chronosd.ipc.board import Board
from chronosd.ipc.tally import cells_needed
from chronosd.worker.execution.execute import Executor
from chronosd.worker.execution.run import Run
from chronosd.worker.finish import finish, take_back
from chronosd.worker.ownership import verify_leases
from chronosd.worker.start import has_unverified, start_buffered
from tests.support.queues.bench import Bench
from tests.support.rigs.state import make_worker


def test_nothing_is_started_while_leases_are_verified(bench: Bench, bench_url: str, tmp_path: Path) -> None:
    """They counted as verified when the question was sent: a run that ended before the answer, or what a
    blocking read brought, started what had been taken over long ago."""
    board = Board.create(tmp_path / "board", 4, consumer="c1", queues=["q"], tally_cells=cells_needed(1))
    namespace = bench.namespace.prefix
    worker = make_worker(board, ["mail:send"], namespace=namespace, redis_url=bench_url, concurrency=4)
    entered: list[str] = []

    async def note(task: Any) -> None:
        entered.append(task.id)

    handler = make_handler("mail:send", note, timeout=60)
    bench.group()
    bench.add("lost", "kept")
    for task in bench.fetch():
        key, now_ns = (0, task.entry), time.monotonic_ns()
        run = Run(
            worker.entries.claim(key, now_ns),
            task.entry,
            0,
            decode(task.msg or b""),
            handler,
            0,
            now_ns,
            now_ns,
        )
        worker.entries.runs[key] = run
        worker.buffer.append(run)
    lost, _ = worker.buffer
    bench.redis.xclaim(bench.queue.stream, "chronos", "another", 0, [lost.entry])

    async def main() -> None:
        executor = worker.executor = Executor(board, 4, partial(finish, worker), partial(take_back, worker))
        executor.leases.unverify()
        question = asyncio.create_task(verify_leases(worker))
        await asyncio.sleep(0)
        start_buffered(worker)
        await question
        while has_unverified(worker):  # as the worker's loop does
            await verify_leases(worker)
        start_buffered(worker)
        while executor.running:
            await asyncio.wait({run.aio for run in executor.running if run.aio is not None})
        await worker.redis.aclose()

    asyncio.run(main())
    board.close()
    assert entered == ["kept"]
