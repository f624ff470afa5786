"""An event loop counts as often late after three late beats within a minute."""

from itertools import accumulate

import pytest

from chronosd.ipc.board import Board, Cell
from chronosd.worker.process.lateness import Lateness


@pytest.mark.parametrize(
    ("gaps_s", "is_late"),
    [([0.6] * 20, False), ([10, 0.5, 10], False), ([10, 0.5, 10, 10], True), ([10, 40, 40, 40], False)],
)
def test_only_repeated_lateness_marks_the_board(gaps_s, is_late):
    board = Board.create(None, 1, consumer="c", queues=["q"])
    lateness = Lateness(board, 0.5)
    for now in accumulate(gaps_s, initial=1000):
        lateness.note_beat(now)
    assert (board.cells[Cell.LATE_UNTIL] > now * 1e9) == is_late
