"""What a worker's board shows of its pool's turn. Daemon tests show that the turn excludes other workers."""

from __future__ import annotations

from types import SimpleNamespace

from chronosd.ipc import last_attempt_lock as turn_module
from chronosd.ipc.board import Board, Cell
from chronosd.ipc.last_attempt_lock import Turn


def test_turns_without_a_pause_count_as_one(tmp_path, monkeypatch):
    clock = SimpleNamespace(ms=1000)
    monkeypatch.setattr(turn_module, "time", SimpleNamespace(monotonic_ns=lambda: clock.ms * 10**6))
    board, shown_ms = Board.create(tmp_path / "board", 1, consumer="w", queues=["q"]), []
    turn = Turn(board, "default", lambda: shown_ms.append(board.cells[Cell.TURN_SINCE] // 10**6))
    assert turn.age_s() == 0
    for pause_ms in (1, 1, 500, 0):
        assert turn.take()
        clock.ms += 50
        turn.release()
        assert board.cells[Cell.TURN_SINCE] == 0
        clock.ms += pause_ms
    assert shown_ms == [1000, 1000, 1000, 1652]
    assert turn.age_s() == 0.05
    board.close()
