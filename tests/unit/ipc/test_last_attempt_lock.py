"""What a worker's board shows of its pool's turn. Daemon tests show that the turn excludes other workers."""

from types import SimpleNamespace

from chronosd.ipc import last_attempt_lock as last_attempt_lock
from chronosd.ipc.board import Board, Cell
from chronosd.ipc.last_attempt_lock import LastAttemptLock


def test_turns_without_a_pause_count_as_one(tmp_path, monkeypatch):
    clock = SimpleNamespace(ms=1000)
    monkeypatch.setattr(last_attempt_lock, "time", SimpleNamespace(monotonic_ns=lambda: clock.ms * 10**6))
    board, shown_ms = Board.create(tmp_path / "board", 1, consumer="w", queues=["q"]), []
    lock = LastAttemptLock(
        board, "default", lambda: shown_ms.append(board.cells[Cell.LAST_ATTEMPT_SINCE] // 10**6)
    )
    assert lock.age_s() == 0
    for pause_ms in (1, 1, 500, 0):
        assert lock.take()
        clock.ms += 50
        lock.release()
        assert board.cells[Cell.LAST_ATTEMPT_SINCE] == 0
        clock.ms += pause_ms
    assert shown_ms == [1000, 1000, 1000, 1652]
    assert lock.age_s() == 0.05
    board.close()
