"""Tasks that Redis has delivered to the worker, or is about to, and that are not yet in the buffer."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from chronosd.broker.tasks.adapted import StoppedTask
from chronosd.broker.tasks.consume import Delivery, Fetched, is_newer
from chronosd.worker.state.entries import EntryKey


class Arrival(NamedTuple):
    """The tasks that one reply has brought from one queue."""

    queue: int
    tasks: Sequence[Fetched]
    at_ns: int


class BodyRead(NamedTuple):
    """The read of a message that was too long for the reply of a fetch."""

    board_row: int
    task_id: str
    task: asyncio.Task[None]


class Inbox:
    """A task passes through ``delivered`` (only after a blocking read), ``arrived`` and ``body_reads``."""

    def __init__(self, queues: int) -> None:
        self.requested = 0
        """How many tasks the overlapping cycles that await their replies may bring."""
        self.delivered: list[EntryKey] = []
        """Entries that are pending for this consumer, and whose messages the next cycle fetches."""
        self.arrived: list[Arrival] = []
        """Fetched messages, which have yet to be decoded."""
        self.body_reads: dict[EntryKey, BodyRead] = {}
        self.body_lock = asyncio.Lock()
        """One long message is read at a time: each may be as large as Redis allows."""
        self.newest = [b""] * queues
        """By queue, the newest entry that has arrived; empty for none."""
        self.stopped: dict[EntryKey, StoppedTask] = {}
        """The tasks that the worker was given to report; see `chronosd.worker.stopped_tasks`."""

    @property
    def arrived_count(self) -> int:
        """How many tasks are in ``arrived``."""
        return sum([len(arrival.tasks) for arrival in self.arrived]) if self.arrived else 0

    @property
    def count(self) -> int:
        """How many tasks are here or may be on their way."""
        return self.requested + len(self.delivered) + self.arrived_count + len(self.body_reads)

    def entry_keys(self) -> Iterator[EntryKey]:
        """Every entry that is here."""
        yield from self.delivered
        yield from ((queue, task.entry) for queue, tasks, _ in self.arrived for task in tasks)
        yield from self.body_reads

    def request(self, count: int) -> None:
        """Records that an overlapping cycle has requested this many tasks."""
        self.requested += count

    def end_request(self, count: int) -> None:
        """The reply to that cycle is received next."""
        self.requested -= count

    def add_delivered(self, keys: Iterable[EntryKey]) -> None:
        """Has the next cycle fetch the messages of these entries."""
        self.delivered += keys

    def add_stopped(self, queue: int, task: StoppedTask) -> None:
        """Has the worker take a task over before its first cycle."""
        self.stopped[queue, task.entry.encode()] = task

    def keep_stopped(self, keys: Sequence[EntryKey]) -> None:
        """Only these entries were taken over. The next cycle fetches their messages."""
        self.stopped = {key: self.stopped[key] for key in keys}
        self.add_delivered(keys)

    def take_delivered(
        self, in_backoff: Collection[int], is_held: Callable[[EntryKey], bool]
    ) -> dict[int, list[bytes]]:
        """The delivered entries by queue, except those that the worker holds. Queues in backoff keep theirs.

        Each entry is returned once: a blocking read may report one that a search for lost replies found.
        """
        found: dict[int, list[bytes]] = {}
        later: list[EntryKey] = []
        for key in dict.fromkeys(self.delivered):
            if is_held(key):
                continue
            if key[0] in in_backoff:
                later.append(key)
            else:
                found.setdefault(key[0], []).append(key[1])
        self.delivered = later
        return found

    def add_arrived(self, queue: int, delivery: Delivery) -> None:
        """Keeps the tasks of a fetch until `take_arrived`."""
        if not delivery.tasks:
            return
        last = delivery.tasks[-1].entry  # in the order of the stream, except what was delivered before
        if delivery.indexed_to and is_newer(delivery.indexed_to, last):
            last = delivery.indexed_to
        if is_newer(last, self.newest[queue]):
            self.newest[queue] = last
        self.arrived.append(Arrival(queue, delivery.tasks, time.monotonic_ns()))

    def take_arrived(self) -> list[Arrival]:
        """Removes and returns the fetched tasks."""
        arrived, self.arrived = self.arrived, []
        return arrived

    def begin_body_read(self, key: EntryKey, read: BodyRead) -> None:
        """Registers the asyncio task that reads an entry's message."""
        self.body_reads[key] = read

    def end_body_read(self, key: EntryKey) -> BodyRead:
        """Removes a read, and cancels its asyncio task unless that is the caller."""
        read = self.body_reads.pop(key)
        if read.task is not asyncio.current_task():
            read.task.cancel()
        return read
