"""When tasks that are held back for memory count as a lasting shortage."""

from contextlib import closing

import pytest

from chronosd.ipc.board import Board
from chronosd.ipc.shortage import Shortage, is_short_of_memory


@pytest.fixture
def board():
    with closing(Board.create(None, 1, consumer="w", queues=["q"])) as one:
        yield one


def test_it_is_reported_after_a_minute_through_pauses_and_until_they_get_longer(board):
    shortage = Shortage(board)
    assert not any(shortage.note(now) for now in range(100, 160, 5))
    assert not is_short_of_memory(board, 156)
    assert shortage.note(160)
    assert [is_short_of_memory(board, now) for now in (160, 164.9, 165.1)] == [True, True, False]


def test_a_longer_pause_begins_a_new_minute(board):
    shortage = Shortage(board)
    assert not any(shortage.note(now) for now in [*range(100, 155), *range(160, 220)])
    assert shortage.note(220)
