"""When a worker leaves the slot of a limited task to other workers, and when it fetches the slot again."""

import time
from types import SimpleNamespace

import pytest

from chronosd.broker.tasks.consume import FlowFacts
from chronosd.broker.tasks.limits import Limit
from chronosd.ipc.board import Board
from chronosd.ipc.tally import cells_needed
from chronosd.worker import spread
from chronosd.worker.cycle import compose_cycle
from chronosd.worker.process import orders
from chronosd.worker.process.utilization import UtilizationMeter
from chronosd.worker.state.controls import YIELD_S
from chronosd.worker.state.writes import Batch
from tests.support.rigs.state import make_worker

KEYED, CAPPED, PLAIN = range(3)
QUEUES = {"keyed": {"weight": 2, "per_key": {"ordered": True}}, "capped": {"max_in_flight": 2}}


class Rig:
    """A worker with empty queues, in which one task computes. The rig is its event loop and clock."""

    def __init__(self, board, **keys):
        self.worker = worker = make_worker(board, queues=QUEUES, workers=1, concurrency=8, **keys)
        worker.executor = SimpleNamespace(running=[])
        self.governor = SimpleNamespace(
            sharing=1,
            is_limited=False,
            is_nearly_exhausted=True,
            cpu_utilization=0.0,
            fetchable=lambda *_: 8,
            end_look_ahead=bool,
        )
        worker.govern(self.governor)
        for queue in (KEYED, PLAIN):
            worker.picker.report(queue, 1, 0)
        self.now, self.timers = time.monotonic(), {}

    def monotonic(self):
        return self.now

    def call_later(self, delay_s, callback):
        self.timers[callback] = self.now + delay_s
        return SimpleNamespace(cancel=lambda: self.timers.pop(callback))

    def advance(self, seconds):
        self.now += seconds
        for callback in [callback for callback, at in self.timers.items() if at <= self.now]:
            callback()

    def asks(self, queue=KEYED):
        """How many tasks the next cycle asks of a queue."""
        self.cycle = compose_cycle(self.worker)
        return sum(request.max_new for request in self.cycle.fetches if request.queue == queue)

    def ends(self, queue=KEYED, cpu_s=0.2, *, count=1, held=0):
        """`asks` for the cycle that acknowledges ``count`` tasks, while the queue has ``held`` others."""
        entries = [b"%d-0" % number for number in range(count + held)]
        self.worker.entries.runs = {(queue, entry): run(queue, cpu_s) for entry in entries}
        self.worker.writes.unsent = [Batch(queue, None, entries[:count])]
        return self.asks(queue)


def run(queue, cpu_s=0.0, is_async=False):
    handler = SimpleNamespace(is_async=is_async)
    return SimpleNamespace(
        queue=queue, flow=FlowFacts(slot=b"a" if queue == KEYED else b""), cpu_s=cpu_s, handler=handler
    )


@pytest.fixture
def make_rig(tmp_path, monkeypatch):
    names = ["keyed", "capped", "plain"]
    board = Board.create(tmp_path / "board", 400, consumer="w", queues=names, tally_cells=cells_needed(3))

    def make(**keys):
        rig = Rig(board, **keys)
        monkeypatch.setattr(spread, "asyncio", SimpleNamespace(get_running_loop=lambda: rig))
        for module in ("spread", "cycle"):
            monkeypatch.setattr(f"chronosd.worker.{module}.time", rig)
        return rig

    yield make
    board.close()


@pytest.fixture
def rig(make_rig):
    return make_rig()


@pytest.mark.parametrize(("queue", "name"), [(KEYED, "keyed"), (CAPPED, "capped")])
@pytest.mark.parametrize(("cpu_s", "left_s"), [(0.04, 0.4), (60, 1.25)])
def test_a_slot_is_left_for_a_time_whatever_is_offered(rig, queue, name, cpu_s, left_s):
    assert rig.ends(queue, cpu_s) == 0
    assert [request.freed_key_slots for request in rig.cycle.fetches if request.queue == queue] == (
        [[b"a"]] if queue == KEYED else []
    )
    rig.advance(left_s - 0.01)
    orders.offer(rig.worker, {name: 1})
    assert rig.asks(queue) == 0
    assert rig.worker.picker.all_empty_but(()), "the worker can wait for new tasks"
    rig.worker.wake.clear()
    rig.advance(0.02)
    assert rig.worker.wake.is_set()
    assert rig.asks(queue) > 0


def test_another_task_that_ends_meanwhile_is_only_replaced(rig):
    rig.ends()
    rig.governor.sharing = 0
    assert rig.ends() == 1
    rig.worker.picker.report(KEYED, 1, 1)
    rig.governor.sharing = 1
    assert rig.asks() == 0


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda rig: rig.worker.spreader.note_arrival(KEYED), id="a new task"),
        pytest.param(lambda rig: orders.offer(rig.worker, {"keyed": 2}), id="a larger offer"),
        pytest.param(lambda rig: rig.worker.picker.note_non_empty(PLAIN), id="another backlog"),
        pytest.param(lambda rig: setattr(rig.governor, "sharing", 0), id="a free core"),
    ],
)
def test_the_slot_is_fetched_at_once_if_waiting_would_cost_something(rig, change):
    rig.ends()
    change(rig)
    assert rig.asks() > 0
    assert not rig.timers


@pytest.mark.parametrize(("loads", "share"), [([], 0.06), ([0, 3], 0.06), ([-1, 3], 0.5)])
def test_a_slot_is_seldom_left_unless_a_sibling_has_fewer_tasks(rig, loads, share):
    rig.worker.balancer.sibling_loads = lambda: loads
    left = []
    for _ in range(2000):
        if rig.worker.spreader.queue is None:
            rig.ends(cpu_s=0.1)
        left.append(rig.worker.spreader.queue is not None)
        rig.advance(0.1)
    assert sum(left) / len(left) == pytest.approx(share, rel=0.15)


def test_an_offer_for_the_slots_that_were_left_or_for_another_queue_changes_nothing(rig):
    rig.ends(cpu_s=0.2, count=2)
    rig.worker.spreader.note_offer(KEYED, 2)
    rig.worker.spreader.note_offer(CAPPED, 3)
    assert rig.asks() == 0


def test_no_slot_is_left_if_one_of_the_ended_tasks_has_waited(rig):
    assert not rig.worker.spreader.have_computed([run(KEYED, 0.2), run(KEYED, 0.001)])


def test_a_rate_limit_has_no_slots():
    spreader = spread.Spreader(None, None, [Limit(interval_us=1000)] * 3, bool)
    assert not spreader.holds_slot(run(PLAIN))


def test_a_task_that_has_waited_is_replaced(rig):
    assert rig.ends(cpu_s=0.001) > 0


def test_a_task_without_a_limit_is_replaced(rig):
    rig.worker.picker.note_non_empty(PLAIN)
    assert rig.ends(PLAIN) > 0


def test_a_worker_with_a_free_core_keeps_the_slot(rig):
    rig.governor.sharing = 0
    assert rig.ends() > 0


def test_no_slot_is_left_beside_the_backlog_of_another_queue_unless_that_is_paused(rig):
    rig.worker.picker.note_non_empty(PLAIN)
    assert rig.ends() > 0
    rig.worker.mode.pause_only(frozenset({PLAIN}))
    assert rig.ends() == 0


@pytest.mark.parametrize(("is_strict", "is_nearly_exhausted"), [(True, True), (True, False), (False, True)])
def test_no_queue_of_lower_priority_takes_the_cpu_time_of_a_slot_that_is_left(
    make_rig, is_strict, is_nearly_exhausted
):
    rig = make_rig(strict_priority=is_strict)
    rig.governor.is_nearly_exhausted = is_nearly_exhausted
    rig.ends()
    assert (PLAIN in rig.worker.excluded_queues) is (is_strict and is_nearly_exhausted)


@pytest.mark.parametrize(
    ("cpu_s", "held", "sharing", "asked"),
    [(0.2, 0, 0, 1), (0.001, 0, 0, 0), (0.2, 1, 0, 0), (0.2, 0, 1, 0)],
    ids=["its own core", "has waited", "not its only slot", "a shared core"],
)
def test_the_only_slot_of_a_queue_is_not_yielded_while_it_has_its_own_core(rig, cpu_s, held, sharing, asked):
    rig.governor.sharing = sharing
    rig.worker.picker.note_non_empty(PLAIN)  # so the slot is not left
    rig.advance(YIELD_S + 1)
    assert rig.ends(CAPPED, cpu_s, held=held) == asked


@pytest.mark.parametrize(
    ("running", "sharing", "is_full", "crowded"),
    [
        ([run(KEYED)], 1, True, 0),
        ([run(KEYED), run(CAPPED), run(CAPPED)], 3, True, 2),
        ([run(KEYED), run(PLAIN), run(PLAIN)], 3, True, 1),
        ([run(KEYED), run(KEYED)], 0, False, 0),
        ([run(KEYED, is_async=True), run(PLAIN), run(PLAIN)], 2, False, 0),
    ],
)
def test_the_autoscaler_learns_of_limited_tasks_that_compute(
    rig, monkeypatch, running, sharing, is_full, crowded
):
    clocks = SimpleNamespace(process_time=lambda: 0.0, monotonic=rig.monotonic)
    monkeypatch.setattr("chronosd.worker.process.utilization.time", clocks)
    rig.worker.executor.running, rig.governor.sharing = running, sharing
    meter = UtilizationMeter(rig.worker)
    assert (meter.percent(), meter.crowded()) == (100 * is_full, crowded)
