"""Builds the commands of a cycle: step results, transitions of ended tasks, running marks, and fetches."""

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
"""Fewer fetched tasks than this start at once. From this number on, cycles overlap."""

MAX_UNDER_WAY = 2
"""The maximum number of cycles that await their replies."""


class FetchRequest(NamedTuple):
    """A fetch from one queue."""

    queue: int
    most: int
    delivered: list[bytes]
    ended: Sequence[bytes] = ()
    """The slots in per-key limits that the tasks ended by this cycle release."""


class Cycle(NamedTuple):
    """The commands of one round trip, and the data needed to interpret their replies."""

    batches: list[Batch]
    marked: list[Run]
    asks: list[FetchRequest]
    commands: list[Command[Any]]
    """The commands of ``batches`` come first, and the fetches last."""
    composed_at: float

    @property
    def asked(self) -> int:
        """The maximum number of new tasks that the cycle fetches."""
        return sum([request.most for request in self.asks])


def compose(worker: WorkerState) -> Cycle:
    """Builds the next cycle, without the queues in backoff."""
    in_backoff = worker.failures.queues_in_backoff()
    batches = worker.writes.take(in_backoff)
    marked = worker.marks.take_due(worker.executor.running)
    if worker.controls.has_limits:
        _offer_ended(worker, batches)
    ended = _ended_slots(worker, batches) if worker.controls.key_limited else {}
    worker.publish_load()
    requests = _fetch_requests(worker, in_backoff, ended, is_idle=not batches)
    commands = [batch.command for batch in batches]
    commands += _marks(worker, marked)
    if requests:
        siblings = worker.balancer.sibling_loads()
        commands += [_fetch(worker, request, siblings) for request in requests]
    return Cycle(batches, marked, requests, commands, time.monotonic())


def send_again(worker: WorkerState, cycle: Cycle, error: BrokerError) -> None:
    """After a lost reply: has the next cycle resend the writes, and look for tasks that were delivered."""
    worker.writes.unanswered(cycle.batches, error)
    worker.marks.unanswered(cycle.marked)
    worker.recovery.note_lost_replies(request.queue for request in cycle.asks)


def _offer_ended(worker: WorkerState, batches: Sequence[Batch]) -> None:
    """Offers the capacity that ended tasks free under ``max_in_flight``, before the supervisor can."""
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
    """By queue, the per-key slots that the batches free. Schedules a fetch, since other tasks may start."""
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
            # unique locks may expire before the first heartbeat, or have expired while the tasks waited
            locked = [run.entry.decode() for run in some if run.message.unique_key]
            if locked:
                lock_s = sweep.LOCK_INTERVALS * worker.config.heartbeat_interval
                yield sweep.renew_leases(queue, worker.board.consumer, locked, lock_s=lock_s)


def _fetch_requests(
    worker: WorkerState, in_backoff: Collection[int], ended: Mapping[int, Sequence[bytes]], *, is_idle: bool
) -> list[FetchRequest]:
    delivered = worker.inbox.take_delivered(in_backoff, worker.holds) if worker.inbox.delivered else {}
    shares = _shares(worker, in_backoff, sum(map(len, delivered.values())), is_idle=is_idle)
    queues = {**delivered, **shares, **ended}
    return [FetchRequest(i, shares.get(i, 0), delivered.get(i, []), ended.get(i, ())) for i in queues]


def _shares(worker: WorkerState, in_backoff: Collection[int], taken: int, *, is_idle: bool) -> dict[int, int]:
    """The number of new tasks to fetch per queue. ``taken`` counts the entries already delivered."""
    being_read = worker.connections.being_read if worker.connections.blocking_reads else ()
    # during a blocking read, fetch only from the queues that it omits
    if (
        not worker.mode.is_fetching
        or worker.isolation.run is not None
        or len(being_read) == len(worker.queues)
    ):
        return {}
    without = {*being_read, *in_backoff, *worker.recovery.lost_replies, *worker.unfetched}
    # an offered task must not wait in the buffer, so nothing is read ahead while there is an offer
    ahead = 0 if worker.controls.has_limits and worker.picker.has_offer(without) else worker.pace.ahead
    # a blocking read may deliver one more task per queue
    coming = (
        taken
        + worker.inbox.requested
        + len(worker.inbox.delivered)
        + worker.inbox.arrived_count
        + len(worker.queues)
    )
    # one reply's tasks start while the next cycles are under way, so each cycle gets an equal share
    max_per_cycle = max(
        worker.capacity.concurrency, FEW, (worker.capacity.concurrency + ahead) // (MAX_UNDER_WAY + 1)
    )
    free = min(worker.room - taken + ahead, worker.entries.free_count - coming, max_per_cycle)
    free = min(free, worker.capacity.starts_left - worker.unstarted - taken)
    if worker.failures.is_failing:  # only fetches show which queue is at fault, and when it has recovered
        worker.picker.distrust_sleep()
        worker.picker.distrust_reads()
    return _within_budgets(worker, free, taken, time.monotonic(), without, is_idle=is_idle)


def _within_budgets(
    worker: WorkerState, free: int, taken: int, now: float, without: Collection[int], *, is_idle: bool
) -> dict[int, int]:
    """Divides the free slots among the queues, as far as ``concurrency: auto`` allows."""
    if worker.governor is None:
        return dict(worker.picker.share(free, now, without, is_idle=is_idle))
    rooms = {q: room - taken for q, room in worker.rooms(worker.governor).items() if q not in without}
    free = min(free, max(rooms.values(), default=free))  # so that weights also decide a single start
    shares = worker.picker.share(free, now, without, is_idle=is_idle)
    for queue, _ in shares:
        worker.governor.end_look_ahead(queue)
    return {queue: within for queue, count in shares if (within := min(count, rooms.get(queue, count))) > 0}


def _fetch(worker: WorkerState, request: FetchRequest, siblings: Sequence[int]) -> Command[Delivery]:
    queue, limit = worker.queues[request.queue], worker.controls.limits[request.queue]
    if limit is not None and worker.picker.is_single(request.queue):
        siblings = ()  # the siblings have not received this offer
    return consume.fetch(
        queue,
        worker.board.consumer,
        request.most,
        request.delivered,
        siblings,
        limit=limit,
        needs_key_limits=worker.controls.needs_key_limits[request.queue],
        ended=request.ended,
    )
