"""What a worker writes for a run that it ends."""

import time

import orjson
import pytest

from chronosd.broker.message import decode
from chronosd.handlers.loading.load import make_handler
from chronosd.handlers.outcome import CANCELLED
from chronosd.ipc.board import Board
from chronosd.ipc.tally import cells_needed
from chronosd.values.opaque import OPAQUE
from chronosd.worker.execution.run import AdaptedRun, Run
from chronosd.worker.finish import finish
from tests.support.rigs.state import make_worker


@pytest.mark.parametrize(("adapted", "notices"), [(None, 1), (AdaptedRun(is_only=True), 0)])
def test_a_cancelled_task_leaves_a_notice_unless_its_adapter_has_seen_the_run(
    bench, bench_url, tmp_path, adapted, notices
):
    board = Board.create(tmp_path / "board", 4, consumer="c1", queues=["q"], tally_cells=cells_needed(1))
    worker = make_worker(board, ["mail:send"], namespace=bench.namespace.prefix, redis_url=bench_url)
    task, now_ns = bench.take(payload=orjson.dumps({"args": "()", OPAQUE: "message"})), time.monotonic_ns()
    slot, handler = (
        worker.entries.claim((0, task.entry), now_ns),
        make_handler("mail:send", lambda task: None, timeout=60),
    )
    worker.capacity.occupy()
    finish(
        worker,
        Run(slot, task.entry, 0, decode(task.msg), handler, 0, now_ns, now_ns, adapted=adapted),
        CANCELLED,
    )
    for batch in worker.writes.take(()):
        bench.run(batch.command)
    board.close()
    assert (bench.redis.zcard(bench.queue.archived), bench.redis.scard(bench.queue.unreported)) == (
        1,
        notices,
    )
