"""What a worker writes for a run that it ends."""

import time

import orjson
import pytest

from chronosd.broker.message import decode
from chronosd.handlers.loading.load import make_handler
from chronosd.handlers.outcome import CANCELLED, Reported
from chronosd.ipc.board import Board, RowState
from chronosd.ipc.tally import cells_needed
from chronosd.values.opaque import OPAQUE
from chronosd.worker.execution.run import AdaptedRun, Run
from chronosd.worker.finish import finish
from tests.support.rigs.state import make_worker


@pytest.fixture
def end(bench, bench_url, tmp_path):
    """Ends a run of an adapter's task. Returns the state of its slot, as the supervisor would read it."""
    board = Board.create(tmp_path / "board", 4, consumer="c1", queues=["q"], tally_cells=cells_needed(1))
    worker = make_worker(board, ["mail:send"], namespace=bench.namespace.prefix, redis_url=bench_url)
    handler = make_handler("mail:send", lambda task: None, timeout=60)

    def end_run(outcome, adapted):
        task = bench.take(payload=orjson.dumps({"args": "()", OPAQUE: "message"}))
        now_ns = time.monotonic_ns()
        slot = worker.entries.claim((0, task.entry), now_ns)
        worker.capacity.occupy()
        run = Run(slot, task.entry, 0, decode(task.msg), handler, 0, now_ns, now_ns, adapted=adapted)
        finish(worker, run, outcome)
        for batch in worker.writes.take(()):
            bench.run(batch.command)
        return board.read_row(slot).state

    yield end_run
    board.close()


@pytest.mark.parametrize(("adapted", "notices"), [(None, 1), (AdaptedRun(is_only=True), 0)])
def test_a_cancelled_task_leaves_a_notice_unless_its_adapter_has_seen_the_run(bench, end, adapted, notices):
    end(CANCELLED, adapted)
    assert bench.redis.zcard(bench.queue.archived) == 1
    assert bench.redis.scard(bench.queue.unreported) == notices


def test_a_run_that_has_sent_its_retry_is_not_lost_if_its_worker_dies(end):
    assert end(Reported("retried"), AdaptedRun(is_only=True)) is RowState.SUCCEEDED
