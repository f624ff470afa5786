"""What the supervisor tells a worker to do."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterator, Mapping

from chronosd.ipc.messages import NamedEntries
from chronosd.worker.blocking import end_reads
from chronosd.worker.execution.execute import hide
from chronosd.worker.execution.run import Run
from chronosd.worker.finish import cancel, lose
from chronosd.worker.intake import admit, requeue_reading, stop_reading
from chronosd.worker.ownership import lose_known
from chronosd.worker.start import requeue_buffered
from chronosd.worker.state.entries import EntryKey
from chronosd.worker.state.worker import WorkerState


def quiet(worker: WorkerState) -> None:
    """Stops fetching. What has not started is requeued, what runs goes on."""
    worker.mode.quiet()
    admit(worker)
    worker.wake.set()
    worker.end_backoff.set()


def resume(worker: WorkerState) -> None:
    """Fetches again, unless the worker drains."""
    worker.mode.resume()
    worker.wake.set()


def drain(worker: WorkerState) -> None:
    """Stops fetching for good. The loop ends once every task has ended and Redis has been told."""
    worker.mode.drain()
    quiet(worker)


def pause(worker: WorkerState, names: Collection[str]) -> None:
    """These queues are paused, and no others: what has not started of them is requeued, what runs goes on."""
    paused = frozenset(i for i, queue in enumerate(worker.queues) if queue.name in names)
    for index in worker.mode.pause_only(paused):
        worker.picker.note_non_empty(index)
    requeue_buffered(worker, paused)
    requeue_reading(worker, paused)
    worker.wake.set()


def offer(worker: WorkerState, counts: Mapping[str, int]) -> None:
    """So many tasks of these queues, which have limits or an index, may start."""
    for index, queue in enumerate(worker.queues):
        if queue.name in counts:
            worker.picker.offer(index, counts[queue.name])
            worker.picker.note_non_empty(index)
    if any(worker.queues[index].name in counts for index in worker.connections.being_read):
        end_reads(worker)
    worker.wake.set()


def note_awake(worker: WorkerState, names: Collection[str] | None, number: int) -> None:
    """These queues are awake, and the others sleep; with None all are awake."""
    awake = set(names or ())
    asleep = {i for i, queue in enumerate(worker.queues) if names is not None and queue.name not in awake}
    if worker.picker.note_sleep(asleep, number, time.monotonic()):
        worker.wake.set()


def lose_entries(worker: WorkerState, entries: NamedEntries, *, was_fresh: bool) -> None:
    """The supervisor found that leases are lost: async handlers are cancelled, outcomes are not written.

    ``was_fresh``: no other worker can have taken over the tasks, so Redis is asked about those that run.
    """
    running: list[Run] = []
    for key, run in _find(worker, entries):
        if run is None:
            stop_reading(worker, key)
        elif was_fresh and run.started_ns:
            running.append(run)
        else:
            lose(worker, run)
    worker.step_writer.decide(worker.executor.running)
    if running:
        hide(asyncio.get_running_loop().create_task(lose_known(worker, running)))


def cancel_entries(worker: WorkerState, entries: NamedEntries) -> None:
    """These tasks were cancelled. Those that have ended meanwhile have ended."""
    for key, run in _find(worker, entries):
        if run is not None:
            cancel(worker, run)
        else:
            worker.writes.requeue(
                key, stop_reading(worker, key)
            )  # which finds that it is cancelled, and ends it


def _find(worker: WorkerState, entries: NamedEntries) -> Iterator[tuple[EntryKey, Run | None]]:
    """Those of the entries that are still here: with their runs, or None while their bodies are read."""
    admit(worker)
    index = {queue.name: i for i, queue in enumerate(worker.queues)}
    for name, entry in entries:
        key = (index.get(name, -1), entry.encode())
        run = worker.entries.runs.get(key)
        if run is not None and not run.dropped:
            yield key, run
        elif key in worker.inbox.body_reads:
            yield key, None
    worker.wake.set()
