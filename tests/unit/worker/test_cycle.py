"""How many tasks a cycle fetches of queues that are paused or have limits."""

import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from chronosd.broker.tasks.consume import FlowFacts
from chronosd.ipc.board import Board
from chronosd.ipc.tally import cells_needed
from chronosd.worker.cycle import compose_cycle
from chronosd.worker.state.controls import YIELD_S
from chronosd.worker.state.writes import Batch
from tests.support.rigs.state import make_worker

FREE, CAPPED, RATED = 0, 1, 2


class Rig:
    """One of two workers, eight tasks at a time. Queues: no limits, ten at a time, a hundred a second."""

    def __init__(self, board: Board) -> None:
        queues = {"capped": {"max_in_flight": 10}, "rated": {"rate_limit": "100/s"}}
        self.worker = make_worker(board, queues=queues, workers=2, concurrency=8)
        self.picker = self.worker.picker
        self.worker.executor = cast(Any, SimpleNamespace(running=set()))

    def asks(self) -> dict[int, int]:
        """How many tasks the next cycle asks of which queue."""
        return {ask.queue: ask.max_new for ask in compose_cycle(self.worker).fetches}

    def holds(self, capped: int) -> None:
        self.worker.entries.runs = {(CAPPED, b"%d-0" % i): cast(Any, None) for i in range(capped)}

    def ends(self, count: int, queue: int = CAPPED) -> None:
        """The next cycle tells of the ends of so many."""
        self.worker.writes.unsent = [Batch(queue, cast(Any, None), [b"%d-0" % i for i in range(count)])]

    def reads_ahead(self, count: int) -> None:
        self.worker.prefetch = cast(Any, SimpleNamespace(count=count))


@pytest.fixture
def rig(tmp_path: Path) -> Iterator[Rig]:
    names = ["free", "capped", "rated"]
    board = Board.create(tmp_path / "board", 400, consumer="w", queues=names, tally_cells=cells_needed(3))
    yield Rig(board)
    board.close()


def test_what_ended_of_a_queue_at_its_limit_is_asked_for_again_up_to_the_workers_part(rig: Rig) -> None:
    rig.holds(5)
    rig.ends(3)
    assert rig.asks()[CAPPED] == 3, "two of five are left"
    rig.picker.report(CAPPED, 3, 3)
    assert CAPPED not in rig.asks(), "once, and not for more"


def test_a_worker_with_more_than_its_part_leaves_the_rest_to_others(rig: Rig) -> None:
    rig.holds(10)
    rig.ends(2)
    assert CAPPED not in rig.asks()
    rig.holds(6)
    rig.ends(2)
    assert rig.asks()[CAPPED] == 1


def test_now_and_then_a_place_is_left_to_whoever_comes_first(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = time.monotonic() + YIELD_S + 1
    monkeypatch.setattr("chronosd.worker.cycle.time", SimpleNamespace(monotonic=lambda: now))
    rig.holds(3)
    rig.ends(2)
    assert rig.asks()[CAPPED] == 1
    rig.picker.report(CAPPED, 1, 1)
    rig.ends(2)
    assert rig.asks()[CAPPED] == 2


def test_the_end_of_a_task_of_a_queue_with_a_rate_alone_lets_none_start(rig: Rig) -> None:
    rig.ends(1, RATED)
    assert RATED not in rig.asks()


def test_nothing_is_read_ahead_while_a_queue_with_limits_is_to_be_asked(rig: Rig) -> None:
    rig.reads_ahead(100)
    assert rig.asks() == {FREE: 36}, "a third of what may be here"
    rig.picker.offer(RATED, 3)
    assert sum(rig.asks().values()) == 8
    rig.worker.mode.paused = frozenset({RATED})
    assert rig.asks() == {FREE: 36}


def test_beside_a_blocking_read_only_queues_are_asked_that_it_leaves_out(rig: Rig) -> None:
    rig.worker.connections.blocking_reads = {0: [FREE]}
    assert rig.asks() == {}
    rig.picker.offer(RATED, 3)
    assert rig.asks() == {RATED: 3}


def test_a_paused_queue_is_not_asked_whatever_was_offered_of_it(rig: Rig) -> None:
    rig.picker.offer(RATED, 3)
    rig.worker.mode.paused = frozenset({FREE, RATED})
    assert rig.asks() == {}
    rig.worker.mode.paused = frozenset({FREE})
    assert rig.asks() == {RATED: 3}


def test_the_slots_of_ended_tasks_are_released_even_if_nothing_is_fetched(rig: Rig) -> None:
    rig.worker.controls.key_limited = {FREE}
    rig.worker.entries.runs = {
        (FREE, b"%d-0" % i): SimpleNamespace(flow=FlowFacts(slot=slot)) for i, slot in enumerate([b"a", b""])
    }
    rig.worker.mode.is_fetching = False
    rig.ends(3, FREE)
    assert compose_cycle(rig.worker).fetches == [(FREE, 0, [], [b"a"])]


def test_what_is_to_be_taken_in_has_its_place_and_what_is_here_already_takes_none(rig: Rig) -> None:
    """With one slot a queue that was known to have work was not asked for a whole second."""
    rig.worker.entries.runs = {(FREE, b"1-0"): cast(Any, None)}
    rig.picker.note_non_empty(FREE)
    rig.worker.inbox.delivered = [(FREE, b"%d-0" % i) for i in range(1, 9)]
    (ask,) = (ask for ask in compose_cycle(rig.worker).fetches if ask.queue == FREE)
    assert (ask.delivered, ask.max_new) == ([b"%d-0" % i for i in range(2, 9)], 1)
