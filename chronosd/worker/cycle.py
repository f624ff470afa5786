"""Builds the commands of a cycle, a worker's round trip to Redis. `chronosd.worker.loop` sends them.

They are, in this order:

1. the pending writes, in batches by queue: results of steps, and transitions of ended tasks;
2. running marks for the runs that have outlasted a cycle;
3. a fetch for each chosen queue.

Most of this module decides how many tasks to fetch. `_max_new_tasks` bounds their total, and the worker's
picker divides it among the queues by their weights. A queue with limits gets no more than its offer. With
``concurrency: auto``, the governor also bounds each queue's part.

Queues are known by their index. The glossary in docs/architecture.md defines the terms.
"""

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

MIN_TO_OVERLAP = 8
"""Fewer fetched tasks than this start at once. From this number on, cycles overlap."""

MAX_UNDER_WAY = 2
"""The maximum number of cycles that await their replies."""


class FetchRequest(NamedTuple):
    """A fetch from one queue."""

    queue: int
    max_new: int
    """The maximum number of new tasks; may be 0."""
    delivered: list[bytes]
    """Entries that are already this worker's, as after a blocking read. The fetch reads their messages."""
    freed_key_slots: Sequence[bytes] = ()
    """The key slots of the tasks that this cycle ends. The fetch releases them first."""


class Cycle(NamedTuple):
    """The commands of one round trip, and the data needed to interpret their replies."""

    batches: list[Batch]
    """The writes."""
    marked: list[Run]
    """The runs that get a running mark."""
    fetches: list[FetchRequest]
    commands: list[Command[Any]]
    """The commands of ``batches`` come first, and the fetches last."""
    composed_at: float

    @property
    def requested(self) -> int:
        """The maximum number of new tasks that the cycle fetches."""
        return sum([request.max_new for request in self.fetches])


def compose_cycle(worker: WorkerState) -> Cycle:
    """Builds the next cycle, without the queues that are in backoff after an error."""
    in_backoff = worker.failures.queues_in_backoff()
    batches = worker.writes.take(in_backoff)
    marked = worker.marks.take_due(worker.executor.running)
    if worker.controls.has_limits:
        _offer_replacements(worker, batches)
    freed_key_slots = _free_key_slots(worker, batches) if worker.controls.key_limited else {}
    worker.publish_load()
    requests = _fetch_requests(worker, in_backoff, freed_key_slots, is_idle=not batches)
    commands = [batch.command for batch in batches]
    commands += _running_marks(worker, marked)
    if requests:
        sibling_loads = worker.balancer.sibling_loads()
        commands += [_fetch(worker, request, sibling_loads) for request in requests]
    return Cycle(batches, marked, requests, commands, time.monotonic())


def prepare_resend(worker: WorkerState, cycle: Cycle, error: BrokerError) -> None:
    """After a lost reply: has the next cycle resend the writes, and look for tasks that were delivered."""
    worker.writes.unanswered(cycle.batches, error)
    worker.marks.unanswered(cycle.marked)
    worker.recovery.note_lost_replies(request.queue for request in cycle.fetches)


def _offer_replacements(worker: WorkerState, batches: Sequence[Batch]) -> None:
    """Lets this cycle replace the tasks that it ends in queues with ``max_in_flight``.

    The worker makes this offer to itself, and so need not wait for the supervisor's next offer. `refill`
    keeps it within the worker's part of the limit.
    """
    for batch in batches:
        index, limit = batch.queue, worker.controls.limits[batch.queue]
        ended, now = len(batch.entries), time.monotonic()
        if not ended or limit is None or not limit.max_in_flight:
            continue
        left = sum(1 for queue, _ in worker.entries.runs if queue == index) - ended
        count = worker.controls.refill(index, limit.max_in_flight, ended=ended, left=left, now=now)
        if count > 0:
            worker.picker.offer(index, count, is_single=True)


def _free_key_slots(worker: WorkerState, batches: Sequence[Batch]) -> dict[int, list[bytes]]:
    """Returns the key slots of the ended tasks by queue, and lets the picker choose these queues again."""
    freed: dict[int, list[bytes]] = {}
    for batch in batches:
        index, limit = batch.queue, worker.controls.limits[batch.queue]
        if index not in worker.controls.key_limited:
            continue
        runs = [worker.entries.runs.get((index, entry)) for entry in batch.entries]
        if slots := [run.key_slot for run in runs if run is not None and run.key_slot]:
            freed.setdefault(index, []).extend(slots)
            worker.picker.note_non_empty(index)
            # A queue with a `rate_limit` is fetched only after an offer; the fetch enforces the rate. With
            # `max_in_flight`, `_offer_replacements` makes the offer.
            if limit is not None and not limit.max_in_flight:
                worker.picker.offer(index, len(slots), is_single=True)
    return freed


def _running_marks(worker: WorkerState, marked: Sequence[Run]) -> Iterator[Command[Any]]:
    """The commands that mark these runs and renew their unique locks. Also arms their timeouts."""
    by_queue: dict[int, list[Run]] = {}
    for run in marked:
        worker.executor.arm_timeout(run)
        by_queue.setdefault(run.queue, []).append(run)
    for index, runs in by_queue.items():
        queue = worker.queues[index]
        for part in in_parts(runs):
            yield consume.mark_running(queue, [(run.entry, run.message.id) for run in part])
            # unique locks may expire before the first heartbeat, or have expired while the tasks waited
            locked = [run.entry.decode() for run in part if run.message.unique_key]
            if locked:
                lock_s = sweep.LOCK_INTERVALS * worker.config.heartbeat_interval
                yield sweep.renew_leases(queue, worker.board.consumer, locked, lock_s=lock_s)


def _fetch_requests(
    worker: WorkerState,
    in_backoff: Collection[int],
    freed_key_slots: Mapping[int, Sequence[bytes]],
    *,
    is_idle: bool,
) -> list[FetchRequest]:
    """A request for each queue that has delivered entries, a part of the new tasks, or freed key slots."""
    delivered = worker.inbox.take_delivered(in_backoff, worker.holds) if worker.inbox.delivered else {}
    counts = _new_tasks_by_queue(worker, in_backoff, sum(map(len, delivered.values())), is_idle=is_idle)
    return [
        FetchRequest(queue, counts.get(queue, 0), delivered.get(queue, []), freed_key_slots.get(queue, ()))
        for queue in {**delivered, **counts, **freed_key_slots}
    ]


def _new_tasks_by_queue(
    worker: WorkerState, in_backoff: Collection[int], delivered: int, *, is_idle: bool
) -> dict[int, int]:
    """How many new tasks to fetch from each queue.

    Args:
        delivered: the number of entries whose messages this cycle reads. They have left the inbox, so the
            worker's counts omit them.
        is_idle: the cycle writes nothing. The picker then skips the queues that are known to have no work.
    """
    # during a blocking read, fetch only from the queues that it omits
    being_read = worker.connections.being_read if worker.connections.blocking_reads else ()
    runs_task_alone = worker.isolation.run is not None  # one that has crashed workers
    if not worker.mode.is_fetching or runs_task_alone or len(being_read) == len(worker.queues):
        return {}
    skipped = {*being_read, *in_backoff, *worker.recovery.lost_replies, *worker.excluded_queues}
    # an offered task must not wait in the buffer, so nothing is prefetched while there is an offer
    has_offer = worker.controls.has_limits and worker.picker.has_offer(skipped)
    total = _max_new_tasks(worker, delivered, prefetch=0 if has_offer else worker.prefetch.count)
    if worker.failures.is_failing:
        # Only fetches show which queue is at fault, and when it has recovered. So the picker also tries the
        # queues that the supervisor or a blocking read has reported as empty.
        worker.picker.distrust_sleep()
        worker.picker.distrust_reads()
    now = time.monotonic()
    if worker.governor is None:
        return dict(worker.picker.divide(total, now, skipped, is_idle=is_idle))
    # the fifth bound, which differs by queue: CPU time and memory
    by_resources = {
        queue: count - delivered
        for queue, count in worker.fetchable(worker.governor).items()
        if queue not in skipped
    }
    # divide no more than can start, so that the weights also decide when only one task can
    total = min(total, max(by_resources.values(), default=total))
    counts = {}
    for queue, part in worker.picker.divide(total, now, skipped, is_idle=is_idle):
        # `chronosd.worker.held` may have lifted this bound for one fetch, to reach a task that can start
        worker.governor.end_look_ahead(queue)
        if (count := min(part, by_resources.get(queue, part))) > 0:
            counts[queue] = count
    return counts


def _max_new_tasks(worker: WorkerState, delivered: int, *, prefetch: int) -> int:
    """How many new tasks the cycle may fetch from all queues together; 0 or less for none."""
    inbox, concurrency = worker.inbox, worker.capacity.concurrency

    by_free_slots = worker.free_slots - delivered + prefetch

    # Each task needs a slot on the board, and a blocking read may deliver one more task per queue.
    not_on_board = delivered + inbox.requested + len(inbox.delivered) + inbox.arrived_count
    by_board = worker.entries.free_count - not_on_board - len(worker.queues)

    # The tasks of one reply run while the next cycles are under way, so a large prefetch is spread over
    # all of them. A cycle may always fetch enough to fill the worker, and enough to overlap with the next.
    by_overlap = max(concurrency, MIN_TO_OVERLAP, (concurrency + prefetch) // (MAX_UNDER_WAY + 1))

    # `recycle.max_tasks` limits how many tasks this process may start.
    by_max_tasks = worker.capacity.starts_left - worker.unstarted - delivered

    return min(by_free_slots, by_board, by_overlap, by_max_tasks)


def _fetch(worker: WorkerState, request: FetchRequest, sibling_loads: Sequence[int]) -> Command[Delivery]:
    """Given the task counts of the pool's other workers, a fetch leaves them their part of a burst."""
    queue, limit = worker.queues[request.queue], worker.controls.limits[request.queue]
    if limit is not None and worker.picker.is_single(request.queue):
        sibling_loads = ()  # the others have not received this offer
    return consume.fetch(
        queue,
        worker.board.consumer,
        request.max_new,
        request.delivered,
        sibling_loads,
        limit=limit,
        needs_key_limits=worker.controls.needs_key_limits[request.queue],
        ended=request.freed_key_slots,
    )
