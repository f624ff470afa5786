"""What handlers store, on its way into a cycle and out of it. (With a real worker: tests/daemon.)"""

import asyncio
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from chronosd.broker.message import Message
from chronosd.broker.tasks.consume import Delivery
from chronosd.broker.tasks.steps import NotStored
from chronosd.errors import BrokerRefused
from chronosd.handlers.loading.load import make_handler
from chronosd.ipc.board import Board
from chronosd.ipc.tally import cells_needed
from chronosd.worker.cycle import Cycle, compose_cycle
from chronosd.worker.execution.run import Run
from chronosd.worker.replies import apply
from chronosd.worker.state.worker import WorkerState
from chronosd.worker.state.writes import Batch
from chronosd.worker.steps import MAX_RESULTS, RunSteps
from tests.support.rigs.state import make_worker


@pytest.fixture
def worker(tmp_path: Path) -> Iterator[WorkerState]:
    board = Board.create(tmp_path / "board", 64, consumer="w", queues=["q"], tally_cells=cells_needed(1))
    one = make_worker(board)
    one.executor = cast(Any, SimpleNamespace(running=set(), leases=SimpleNamespace(unverified_ns=0)))
    yield one
    board.close()


def steps_of(worker: WorkerState) -> RunSteps:
    worker.step_writer.loop = asyncio.get_running_loop()
    handler = make_handler("k", lambda task: None)
    return RunSteps(Run(0, b"1-0", 0, Message("id", "k", "q", b"1"), handler, 0, 0, 0), worker.step_writer)


def steps_in(cycle: Cycle) -> list[Batch]:
    return [batch for batch in cycle.batches if batch.steps]


def test_what_redis_refuses_is_sent_again_but_not_at_once(worker: WorkerState) -> None:
    """The fetch beside it worked, so the queue passed for recovered, and it was sent without a pause."""

    async def main() -> None:
        waiting = asyncio.ensure_future(steps_of(worker).store("step:a", b"1"))
        await asyncio.sleep(0)
        cycle = compose_cycle(worker)
        assert len(steps_in(cycle)) == 1
        await apply(worker, cycle, [BrokerRefused("NOPERM"), Delivery([], [])])
        assert worker.failures.queues_in_backoff() == {0}
        assert steps_in(compose_cycle(worker)) == []
        assert not worker.has_to_send({0})
        worker.failures.worked(0)
        cycle = compose_cycle(worker)
        assert len(steps_in(cycle)) == 1
        assert not waiting.done()
        await apply(worker, cycle, [NotStored(), Delivery([], [])])
        await waiting

    asyncio.run(main())


def test_many_results_of_a_task_go_in_parts_that_a_script_can_take(worker: WorkerState) -> None:
    async def main() -> None:
        steps = steps_of(worker)
        count = MAX_RESULTS + 1
        waiting = [asyncio.ensure_future(steps.store(f"step:{i}", b"1")) for i in range(count)]
        await asyncio.sleep(0)
        cycle = compose_cycle(worker)
        (command,) = [batch.command for batch in steps_in(cycle)]
        assert [word for word in command.words[4:] if isinstance(word, int)] == [MAX_RESULTS, 1]
        await apply(worker, cycle, [NotStored(), Delivery([], [])])
        await asyncio.gather(*waiting)

    asyncio.run(main())


def test_of_a_cursor_only_the_latest_value_is_sent_however_often_it_is_set(worker: WorkerState) -> None:
    async def main() -> None:
        steps = steps_of(worker)

        def count() -> None:
            for i in range(10_000):
                steps.store_soon({"cursor": b"%d" % i}, 60.0)

        thread = threading.Thread(target=count)
        thread.start()
        thread.join()
        assert not worker.has_to_send(), "nothing waits for it"
        (batch,) = steps_in(compose_cycle(worker))
        assert batch.command.words[-2:] == ("cursor", b"9999")
        assert steps_in(compose_cycle(worker)) == []

    asyncio.run(main())
