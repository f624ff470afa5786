"""Which last attempts take their pool's turn, and how long the others are postponed."""

import time
from types import SimpleNamespace

import pytest

from chronosd.broker.message import Message
from chronosd.ipc.board import Board
from chronosd.ipc.loads import Loads
from chronosd.ipc.tally import cells_needed
from chronosd.values.opaque import OPAQUE
from chronosd.worker.execution.run import Run
from chronosd.worker.start import MAX_LOCK_DELAY_S, MIN_LOCK_DELAY_S, start_buffered
from tests.support.rigs.state import make_worker


class Rig:
    """A worker that runs one task, so that an isolated run stays in its buffer."""

    def __init__(self, board: Board) -> None:
        self.worker = worker = make_worker(board, concurrency=8)
        self.delays_s: list[float] = []
        self.lock_age_s: float | None = None
        """None while the turn is free."""
        self.has_lock = False
        worker.executor = SimpleNamespace(leases=SimpleNamespace(unverified_ns=0))
        worker.writes = SimpleNamespace(add=lambda _, retried: self.delays_s.append(retried.delay_s))
        worker.isolation.share(self)
        worker.capacity.start()

    def take(self) -> bool:
        self.has_lock = self.lock_age_s is None
        return self.has_lock

    def release(self) -> None:
        self.has_lock = False

    def age_s(self) -> float | None:
        return self.lock_age_s

    def fetch(self, crashes: int = 2, payload: bytes = b"{}") -> Run:
        message = Message("t", "kind", "q", payload, max_retry=9, retried=crashes)
        run = Run(0, b"1-0", 0, message, None, crashes, 0, 0, has_overrun=True)
        self.worker.buffer.append(run)
        start_buffered(self.worker)
        return run


@pytest.fixture
def rig(tmp_path):
    board = Board.create(tmp_path / "board", 8, consumer="w", queues=["q"], tally_cells=cells_needed(1))
    yield Rig(board)
    board.close()


@pytest.mark.parametrize(("age_s", "most_s"), [(0, MIN_LOCK_DELAY_S), (40, 40), (86400, MAX_LOCK_DELAY_S)])
def test_the_delay_grows_with_the_age_of_the_present_turn(rig, age_s, most_s):
    rig.lock_age_s = age_s
    for _ in range(20):
        rig.fetch()
    assert len(set(rig.delays_s)) == 20
    assert most_s / 2 <= min(rig.delays_s) < max(rig.delays_s) <= most_s
    assert rig.worker.isolation.run is None


@pytest.mark.parametrize("sibling_load", [0, 1])
def test_a_busy_worker_leaves_the_attempt_to_an_idle_sibling(rig, sibling_load, monkeypatch):
    monkeypatch.setattr(Loads, "siblings", lambda _: {2: sibling_load})
    rig.worker.balancer.join(rig.worker.board)
    rig.fetch()
    assert (rig.has_lock, len(rig.delays_s)) == ((True, 0) if sibling_load else (False, 1))


def test_the_report_of_a_lost_celery_task_waits_for_no_turn(rig):
    rig.lock_age_s = 40
    payload = b'{"args":[],"%s":"x"}' % OPAQUE.encode()
    rig.fetch(2, payload)
    assert len(rig.delays_s) == 1
    assert rig.fetch(3, payload) is rig.worker.isolation.run


def test_the_report_of_a_stopped_celery_task_waits_for_no_turn(rig):
    rig.lock_age_s = 40
    rig.worker.inbox.stopped[0, b"1-0"] = object()
    assert rig.fetch() is rig.worker.isolation.run


def test_a_wait_that_runs_out_frees_the_turn(rig):
    rig.fetch()
    assert rig.has_lock
    assert rig.worker.isolation.give_up_if_overdue(time.monotonic() + 3600)
    assert not rig.has_lock


def test_a_replaced_worker_waits_without_a_limit_and_keeps_the_turn_while_it_leaves(rig):
    run, isolation, calls = rig.fetch(), rig.worker.isolation, []
    isolation.set_aside(lambda: calls.append("leave"))
    assert (isolation.give_up_if_overdue(time.monotonic() + 3600), calls) == (None, [])
    isolation.release(run)
    assert (calls, rig.has_lock) == (["leave"], True)


def test_a_worker_that_is_replaced_just_after_its_attempt_leaves_at_once(rig):
    isolation, calls = rig.worker.isolation, []
    isolation.release(rig.fetch())
    isolation.set_aside(lambda: calls.append("leave"))
    assert calls == ["leave"]
