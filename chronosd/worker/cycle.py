"""What a cycle sends: results of steps, the ends of tasks, marks on those that still run, and fetches."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from chronosd.broker.commands import Command, in_parts
from chronosd.broker.tasks import consume, sweep
from chronosd.broker.tasks.consume import Delivery
from chronosd.errors import BrokerError
from chronosd.worker.execution.run import Run
from chronosd.worker.state.worker import WorkerState
from chronosd.worker.state.writes import Batch

FEW = 8
"""Fewer tasks than this start as soon as they are here. With more of them, cycles overlap."""

MAX_UNDER_WAY = 2
"""How many cycles may wait for their replies."""


class FetchRequest(NamedTuple):
    """A fetch from one queue."""

    queue: int
    most: int
    delivered: list[bytes]
    ended: Sequence[bytes] = ()
    """The slots of the tasks that the cycle ends, in the limits of their keys."""


class Cycle(NamedTuple):
    """One round trip."""

    batches: list[Batch]
    marked: list[Run]
    asks: list[FetchRequest]
    commands: list[Command[Any]]
    """Those of the batches first, and last those of the asks."""
    composed_at: float

    @property
    def asked(self) -> int:
        """How many new tasks it may bring."""
        return sum([ask.most for ask in self.asks])


def compose(worker: WorkerState) -> Cycle:
    """The next cycle, without the queues that are left alone for now."""
    in_backoff = worker.failures.queues_in_backoff()
    batches = worker.writes.take(in_backoff)
    marked = worker.marks.take_due(worker.executor.running)
    if worker.controls.has_limits:
        _offer_ended(worker, batches)
    ended = _ended_slots(worker, batches) if worker.controls.key_limited else {}
    worker.publish_load()
    asks = _asks(worker, in_backoff, ended, is_idle=not batches)
    commands = [batch.command for batch in batches]
    commands += _marks(worker, marked)
    if asks:
        siblings = worker.balancer.sibling_loads()
        commands += [_fetch(worker, ask, siblings) for ask in asks]
    return Cycle(batches, marked, asks, commands, time.monotonic())


def send_again(worker: WorkerState, cycle: Cycle, error: BrokerError) -> None:
    """No answer came: the next cycle sends it again, and looks for what this one may have fetched."""
    worker.writes.unanswered(cycle.batches, error)
    worker.marks.unanswered(cycle.marked)
    worker.recovery.note_lost_replies(ask.queue for ask in cycle.asks)


def _offer_ended(worker: WorkerState, batches: Sequence[Batch]) -> None:
    """The end of a task lets another one of a queue at its limit start, and this worker knows first."""
    for batch in batches:
        index, limit = batch.queue, worker.controls.limits[batch.queue]
        ended, now = len(batch.entries), time.monotonic()
        if not ended or limit is None or not limit.max_in_flight:
            continue
        left = sum(1 for key in worker.entries.runs if key[0] == index) - ended
        count = worker.controls.refill(index, limit.max_in_flight, ended=ended, left=left, now=now)
        if count > 0:
            worker.picker.offer(index, count, is_single=True)


def _ended_slots(worker: WorkerState, batches: Sequence[Batch]) -> dict[int, list[bytes]]:
    """By queue, the slots that the batches free. Other tasks may start then, so the queue is asked."""
    ended: dict[int, list[bytes]] = {}
    for batch in batches:
        index, limit = batch.queue, worker.controls.limits[batch.queue]
        if index not in worker.controls.key_limited:
            continue
        runs = [worker.entries.runs.get((index, entry)) for entry in batch.entries]
        if slots := [run.key_slot for run in runs if run is not None and run.key_slot]:
            ended.setdefault(index, []).extend(slots)
            worker.picker.note_non_empty(index)
            if limit is not None and not limit.max_in_flight:  # else `_offer_ended` has decided
                worker.picker.offer(index, len(slots), is_single=True)
    return ended


def _marks(worker: WorkerState, marked: Sequence[Run]) -> Iterator[Command[Any]]:
    """Marks runs that outlived a cycle as running, so that a crash is charged to them."""
    by_queue: dict[int, list[Run]] = {}
    for run in marked:
        worker.executor.arm_timeout(run)
        by_queue.setdefault(run.queue, []).append(run)
    for index, runs in by_queue.items():
        queue = worker.queues[index]
        for some in in_parts(runs):
            yield consume.mark_running(queue, [(run.entry, run.message.id) for run in some])
            # their locks may expire before the first heartbeat, or have while the tasks waited
            locked = [run.entry.decode() for run in some if run.message.unique_key]
            if locked:
                lock_s = sweep.LOCK_INTERVALS * worker.config.heartbeat_interval
                yield sweep.renew_leases(queue, worker.board.consumer, locked, lock_s=lock_s)


def _asks(
    worker: WorkerState, in_backoff: Collection[int], ended: Mapping[int, Sequence[bytes]], *, is_idle: bool
) -> list[FetchRequest]:
    delivered = worker.inbox.take_delivered(in_backoff, worker.holds) if worker.inbox.delivered else {}
    shares = _shares(worker, in_backoff, sum(map(len, delivered.values())), is_idle=is_idle)
    queues = {**delivered, **shares, **ended}
    return [FetchRequest(i, shares.get(i, 0), delivered.get(i, []), ended.get(i, ())) for i in queues]


def _shares(worker: WorkerState, in_backoff: Collection[int], taken: int, *, is_idle: bool) -> dict[int, int]:
    """How many new tasks to fetch of which queue, beside those ``taken`` that are delivered already."""
    being_read = worker.connections.being_read if worker.connections.blocking_reads else ()
    # beside a blocking read only those queues are asked that it leaves out
    if (
        not worker.mode.is_fetching
        or worker.isolation.run is not None
        or len(being_read) == len(worker.queues)
    ):
        return {}
    without = {*being_read, *in_backoff, *worker.recovery.lost_replies, *worker.unfetched}
    # what may start must not wait here: nothing is read ahead with it, nor before it
    ahead = 0 if worker.controls.has_limits and worker.picker.has_offer(without) else worker.pace.ahead
    # a blocking read may bring one more of every queue
    coming = (
        taken
        + worker.inbox.requested
        + len(worker.inbox.delivered)
        + worker.inbox.arrived_count
        + len(worker.queues)
    )
    # what one reply brings starts while the next are under way: each of them gets an equal part
    most = max(worker.capacity.concurrency, FEW, (worker.capacity.concurrency + ahead) // (MAX_UNDER_WAY + 1))
    free = min(worker.room - taken + ahead, worker.entries.free_count - coming, most)
    free = min(free, worker.capacity.starts_left - worker.unstarted - taken)
    if worker.failures.is_failing:  # only fetches show which queue is at fault, and when it has recovered
        worker.picker.distrust_sleep()
        worker.picker.distrust_reads()
    return _within_cpu(worker, free, taken, time.monotonic(), without, is_idle=is_idle)


def _within_cpu(
    worker: WorkerState, free: int, taken: int, now: float, without: Collection[int], *, is_idle: bool
) -> dict[int, int]:
    """Shares out the free slots, as far as ``concurrency: auto`` allows."""
    if worker.governor is None:
        return dict(worker.picker.share(free, now, without, is_idle=is_idle))
    rooms = {q: room - taken for q, room in worker.cpu_rooms(worker.governor).items() if q not in without}
    free = min(free, max(rooms.values(), default=free))  # so that weights also decide a single start
    shares = worker.picker.share(free, now, without, is_idle=is_idle)
    for queue, _ in shares:
        worker.governor.end_look_ahead(queue)
    return {queue: within for queue, count in shares if (within := min(count, rooms.get(queue, count))) > 0}


def _fetch(worker: WorkerState, ask: FetchRequest, siblings: Sequence[int]) -> Command[Delivery]:
    queue, limit = worker.queues[ask.queue], worker.controls.limits[ask.queue]
    if limit is not None and worker.picker.is_single(ask.queue):
        siblings = ()  # they have no offer
    return consume.fetch(
        queue,
        worker.board.consumer,
        ask.most,
        ask.delivered,
        siblings,
        limit=limit,
        needs_key_limits=worker.controls.needs_key_limits[ask.queue],
        ended=ask.ended,
    )
