"""How a companion shows that it responds."""

import socket
import time
from types import SimpleNamespace

from chronosd.ipc.board import Cell
from chronosd.ipc.companion import CompanionLink


def test_a_wait_does_not_count_as_silence_once_it_has_ended():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        board, began_ns = SimpleNamespace(cells={}), time.monotonic_ns()
        CompanionLink(SimpleNamespace(config=None, link=ours, board=board)).wait(0.02)
    assert board.cells[Cell.LOOP_BEAT] >= began_ns + 20_000_000
