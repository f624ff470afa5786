"""The state of one worker, which all functions of this package share. Start with `Worker`.

Everything here runs on the event loop's thread.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from chronosd import log
from chronosd.broker.commands import Command, Confirm
from chronosd.broker.connection.async_runner import AsyncRunner
from chronosd.broker.connection.runners import async_runner
from chronosd.broker.key_limits import KeyLimits
from chronosd.broker.keys import Namespace
from chronosd.broker.message import Message
from chronosd.broker.tasks.completions import Completions
from chronosd.broker.tasks.consume import Fetched
from chronosd.broker.tasks.dead_letter import DeadLetters
from chronosd.broker.tasks.finish import Requeued
from chronosd.broker.tasks.limits import Limit
from chronosd.config.schema import Config
from chronosd.errors import BrokerError, BrokerUnavailable, Trouble
from chronosd.handlers.credentials import password_of
from chronosd.handlers.load import Handler
from chronosd.ipc.board import Board
from chronosd.ipc.metrics import End
from chronosd.ipc.tally import Tally
from chronosd.worker.auto.governor import Governor
from chronosd.worker.balance import Balancer
from chronosd.worker.declared import declared_options
from chronosd.worker.execution.execute import Executor
from chronosd.worker.execution.run import Run
from chronosd.worker.failures import Failures
from chronosd.worker.pick import Pace, Picker
from chronosd.worker.steps import StepWriter, Storing
from chronosd.worker.watch import Watcher

CYCLE_TIMEOUT_S = 5.0

BODY_S = 60.0
"""How long the reading of one long body may take; it has a connection of its own."""

YIELD_S = 3.0
"""How often a worker leaves a place in a queue at its limit to others, which may be on another host."""

SOLO_WAIT_S = 5.0
"""The initial wait until a task can run alone; see `Patience`."""

REMEMBERED = 1000
"""The number of tasks whose last wait `Patience` remembers. The least recently postponed is dropped first."""

Key = tuple[int, bytes]
"""An entry: the index of its queue, and its id."""


class Arrival(NamedTuple):
    """Tasks that one reply has brought."""

    queue: int
    tasks: Sequence[Fetched]
    at_ns: int


class Reading(NamedTuple):
    """A long body that is being read."""

    slot: int
    task_id: str
    task: asyncio.Task[None]


@dataclass(slots=True)
class Unrun:
    """An entry that ends without having been a run, such as one that cannot be decoded."""

    slot: int
    """-1 if it has none."""
    counter: int
    """The cell of the tally in which its end is counted once Redis has it."""


@dataclass(slots=True)
class Batch:
    """A command that ends entries, or stores what handlers have stored. It is sent until Redis has carried it
    out."""

    queue: int
    command: Command[Any]
    entries: Sequence[bytes] = ()
    """Those that it ends, which frees their slots."""
    steps: Sequence[Storing] = ()
    resent: bool = False
    """It may have been carried out before: an entry that is gone then is not a lost lease."""

    def failed(self, error: BrokerError) -> None:
        """Redis refused it, perhaps half-way, or did not answer."""
        self.resent |= not isinstance(error, BrokerUnavailable) or error.maybe_enqueued


@dataclass(slots=True)
class Confirmations:
    """Results of steps that Redis has stored, and that ``task`` has yet to confirm."""

    redis: AsyncRunner
    waiting: deque[Storing] = field(default_factory=deque)
    task: asyncio.Task[None] | None = None


class Patience:
    """Decides how long the worker waits until a task can run alone. Instants are monotonic seconds.

    A task that has crashed workers runs alone, and the worker fetches nothing while it waits for its other
    tasks to end. A handler that takes many minutes would keep it idle for that long, and one such task per
    worker would stall the daemon. The wait is therefore limited, and the task is then postponed for the same
    time. Each wait is twice as long as the last, and eventually outlasts any handler, so no task starves.
    Each wait is followed by an equally long rest without waits, so waiting takes at most half of the worker's
    time.
    """

    def __init__(self) -> None:
        self._waited: dict[str, float] = {}  # by task id, the latest last
        self._rested_at = 0.0

    def wait_s(self, task_id: str) -> float:
        """How long to wait for a task before it is postponed."""
        waited_s = self._waited.get(task_id)
        return SOLO_WAIT_S if waited_s is None else 2 * waited_s

    def rest_s(self, now: float) -> float:
        """The delay of a task that is postponed at once because the worker is resting; 0 to wait for it.

        The delay is at most the initial wait, even if the rest is longer: another worker may be free.
        """
        return max(0.0, min(self._rested_at - now, SOLO_WAIT_S))

    def in_vain(self, task_id: str, now: float) -> float:
        """Records that the wait of :meth:`wait_s` has run out. Returns the task's delay."""
        wait_s = self.wait_s(task_id)
        self._waited.pop(task_id, None)
        self._waited[task_id] = wait_s
        if len(self._waited) > REMEMBERED:
            del self._waited[next(iter(self._waited))]
        self._rested_at = now + wait_s
        return wait_s

    def started(self, task_id: str, waited_s: float, now: float) -> None:
        """Records that the task now runs alone, and resets its wait."""
        self._waited.pop(task_id, None)
        self._rested_at = max(self._rested_at, now + waited_s)


class Worker:
    """The state of a worker. Queues are known by their index, as on the board.

    A task passes through these fields in this order: ``delivered``, ``arrived``, ``reading`` (only a long
    body), ``buffer``, ``executor.running``, ``completions``, ``unsent`` (only after an error).

    Raises ConfigError if the password of Redis cannot be read.
    """

    executor: Executor
    """Runs the handlers. Set once there is an event loop."""

    def __init__(self, config: Config, board: Board, handlers: Mapping[str, Handler], redis_url: str) -> None:
        self.board = board
        self.tally = Tally(board, handlers)
        self.free_slots = list(range(board.capacity - 1, -1, -1))
        self.handlers = handlers
        self.consumer = board.consumer
        self.concurrency = config.concurrency
        self.max_payload = config.max_payload
        self.heartbeat_s = config.heartbeat_interval
        self.lease_s = config.recover_min_idle
        self.workers = config.workers
        """How many workers of this host share what a limit allows."""
        # with max_crashes 1 there is no crash before the last: a task without one runs beside others
        self.alone_from = max(config.max_crashes - 1, 1)
        """A task with so many crashes runs alone."""
        self.max_crashes = config.max_crashes
        self.namespace = config.namespace
        self.success_level = log.success_level(config.log.successes)
        self.queues = [Namespace(config.namespace).queue(name) for name in board.queues]
        self.limits = [Limit.of(config.queues[name]) for name in board.queues]
        self.unlimited = frozenset(i for i, limit in enumerate(self.limits) if limit is None)
        self.has_limits = len(self.unlimited) < len(self.limits)
        self.needs_key_limits = [KeyLimits.of(config.queues[name]) is not None for name in board.queues]
        self.key_limited = {i for i, is_needed in enumerate(self.needs_key_limits) if is_needed}
        """Queues with limits per key or kind: in the file, or in Redis as of their last fetch."""
        self.indexed: set[int] = set()
        """Queues with keys or priorities, as of their last fetch."""

        config.redis.password()  # a mistake ends the worker at the start
        password, name = password_of(config), f"chronosd:{board.consumer}"
        self.redis = async_runner(
            redis_url, password, timeout_s=CYCLE_TIMEOUT_S, client_name=name, resend=False
        )
        self.blocking_redis = self.redis.for_blocking(len(self.queues))
        """For blocking reads: one of all queues, or on a cluster one of each."""
        self.bodies_redis = async_runner(redis_url, password, timeout_s=BODY_S, client_name=name)
        self.confirm = Confirm.of(config.redis.confirm)
        self.confirmations: defaultdict[int, Confirmations] = defaultdict(
            lambda: Confirmations(
                async_runner(redis_url, password, timeout_s=CYCLE_TIMEOUT_S, client_name=name)
            )
        )
        """By queue on a cluster, where a node without its replica must not hold up the others; else one."""

        self.asked = 0
        """How many tasks the cycles that were sent ahead may bring."""
        self.delivered: list[Key] = []
        """Entries that Redis has given to this worker, and whose tasks the next cycle fetches."""
        self.arrived: list[Arrival] = []
        """Fetched tasks, to be admitted."""
        self.reading: dict[Key, Reading] = {}
        self.reading_turn = asyncio.Lock()
        self.buffer: deque[Run] = deque()
        """Admitted runs that wait to be started."""
        self.runs: dict[Key, Run] = {}
        """Every admitted run, until Redis has its end."""
        self.unrun: dict[Key, Unrun] = {}
        """Entries that end without a run, until Redis has their end."""
        dead_letters = DeadLetters.of(config, declared_options(config))
        self.completions = [Completions(queue, dead_letters) for queue in self.queues]
        """What becomes of the tasks that have ended, by queue; the next cycle writes it."""
        self.unsent: list[Batch] = []
        """Commands that have to be sent again."""

        self.active = 0
        """Runs whose handlers have not ended."""
        self.starts_left = config.recycle.max_tasks or sys.maxsize
        """How many more runs may start in this process."""
        self.on_spent: Callable[[], object] = lambda: None
        """Called just before the last of them starts, and then with every cycle."""
        self.on_chores: Callable[[str, Sequence[str]], object] = lambda *_: None
        """Called with a queue and the `chronosd.broker.tasks.finish.EndReply.chores` of a reply."""
        self.governor: Governor | None = None
        """Set with ``concurrency: auto``, if there are sync handlers."""
        self.review_at = self.look_at = 0.0
        """When `chronosd.worker.held` may ask Redis again: about the buffer, and about closed queues."""
        self.is_starting = False
        self.is_working_off = False
        """The loop waits for the buffer to be empty, and not for each end."""
        self.solo: Run | None = None
        """The run that is, or waits to be, the only active one."""
        self.solo_since = 0.0
        self.patience = Patience()
        self.marks_first = False
        """Whether Redis hears of each start before it happens: see :mod:`chronosd.worker.marks`."""
        self.starting: list[Run] = []
        """Active runs that wait for their marks."""
        self.started: list[Run] = []
        """Runs started since the last cycle was sent."""
        self.unmarked: list[Run] = []
        """Runs started before that; if they go on, the next cycle marks them as running."""

        limited = set(range(len(self.queues))) - self.unlimited
        self.picker = Picker.of(config, board.queues, limited)
        self.balancer = Balancer()
        self.pace = Pace(time.monotonic())
        self.yield_at = [time.monotonic() + YIELD_S] * len(self.queues)
        self.newest = [b""] * len(self.queues)
        """The newest entry that has come here of each queue; empty for none."""

        self.failures = Failures(board.queues)
        self.repairs: set[Trouble] = set()
        """What has to be done before the next cycle: RECREATE the groups, RECONNECT."""
        self.lost_replies: set[int] = set()
        """Queues of which a reply was lost. It may have delivered tasks, which are looked for before more are
        fetched."""
        self.answered_at = 0.0
        """Monotonic instant of the last reply to a cycle."""

        self.is_fetching = True
        self.is_draining = False
        self.paused: frozenset[int] = frozenset()
        """Queues of which nothing is fetched or started."""
        self.reads: dict[int, Sequence[int]] = {}
        """The queues of each blocking read that is under way, by its index in ``blocking_redis``."""
        self.wake = asyncio.Event()
        """Set with every change that the loop may be waiting for."""
        self.step_writer = StepWriter(self.queues, self.wake, is_confirmed=self.confirm is not None)
        """What handlers store with their tasks while they run."""
        self.watcher = Watcher(self.redis, self.queues, self.picker, self.board, self.wake.set)
        self.hurry = asyncio.Event()
        """Ends a pause after an error early."""

    # -- questions --------------------------------------------------------------------------------

    def has_to_send(self, resting: Collection[int] = ()) -> bool:
        """Whether the next cycle has something to say, apart from asking for new tasks."""
        return (
            any(batch.queue not in resting for batch in self.unsent)
            or any(len(one) and index not in resting for index, one in enumerate(self.completions))
            or any(index not in resting for index, _ in self.delivered)
            or self.step_writer.has_to_send(resting)
            or bool(self.starting)
        )

    @property
    def is_drained(self) -> bool:
        """Whether a drain is complete."""
        return self.is_draining and not (
            self.active
            or self.has_to_send()
            or self.arrived
            or self.reading
            or self.lost_replies
            or self.reads
        )

    @property
    def being_read(self) -> Collection[int]:
        """The queues of all blocking reads."""
        return frozenset().union(*self.reads.values())

    @property
    def arrived_count(self) -> int:
        """How many tasks have arrived and are not admitted."""
        return sum([len(arrival.tasks) for arrival in self.arrived]) if self.arrived else 0

    @property
    def unstarted(self) -> int:
        """How many tasks are here, or on their way, and have not started."""
        return len(self.buffer) + len(self.delivered) + len(self.reading) + self.arrived_count + self.asked

    @property
    def room(self) -> int:
        """How many more tasks could start at once."""
        return min(self.concurrency - self.active, self.starts_left) - self.unstarted

    @property
    def is_cpu_limited(self) -> bool:
        """Whether there is no CPU time for another task that computes."""
        return self.governor is not None and self.governor.budget.is_spent

    def cpu_rooms(self, governor: Governor) -> dict[int, int]:
        """For each queue that has work, how many more of its tasks there is CPU time for."""
        stocked, unstarted = self.picker.stocked_queues(), self.unstarted
        if not governor.budget.is_spent:
            return {queue: governor.room(queue, unstarted) for queue in stocked}
        held, coming = Counter(run.queue for run in self.buffer), unstarted - len(self.buffer)
        return {queue: governor.room(queue, coming + held[queue]) for queue in stocked}

    def closed_queues(self) -> set[int]:
        """The queues whose tasks are left in Redis for lack of CPU time."""
        if self.governor is None or not self.is_cpu_limited:
            return set()
        return {queue for queue, room in self.cpu_rooms(self.governor).items() if not room} - self.paused

    @property
    def unfetched(self) -> frozenset[int]:
        """The queues that are paused or closed, or come after a closed one by ``strict_priority``."""
        closed = self.closed_queues()
        return self.paused.union(closed, self.picker.ranked_below(closed)) if closed else self.paused

    def is_timed(self, queue: int) -> bool:
        """Whether a queue's tasks have to start when they are fetched: a rate or a key's pause may apply."""
        limit = self.limits[queue]
        return (limit is not None and limit.interval_us > 0) or queue in self.key_limited

    def holds(self, key: Key) -> bool:
        """Whether an entry is here already, on its way to a run or to its end."""
        return key in self.runs or key in self.unrun or key in self.reading

    def known_entries(self) -> set[Key]:
        """Every entry that is here, at whatever stage."""
        known = {*self.runs, *self.unrun, *self.reading, *self.delivered}
        known.update((index, task.entry) for index, tasks, _ in self.arrived for task in tasks)
        known.update((batch.queue, entry) for batch in self.unsent for entry in batch.entries)
        for index, completions in enumerate(self.completions):
            known.update((index, entry) for entry in completions.entries())
        return known

    def publish_load(self) -> None:
        """Tells the other workers of the pool how many tasks are here, and whether more could start."""
        is_available = self.room > 0 and self.solo is None and not (self.is_draining or self.is_cpu_limited)
        self.balancer.publish(self.active + self.unstarted, is_available)

    # -- slots on the board -------------------------------------------------------------------------

    def claim(self, key: Key, now_ns: int) -> int:
        """Puts an entry on the board; -1 if there is no slot: then it must not run."""
        if not self.free_slots:
            return -1
        slot = self.free_slots.pop()
        self.board.claim(slot, key[1], key[0], now_ns)
        return slot

    def free(self, slot: int) -> None:
        """Takes an entry off the board."""
        self.board.free(slot)
        self.free_slots.append(slot)

    def forget(self, run: Run) -> None:
        """Takes a run off the board whose end is not to be written here."""
        if run is self.solo:
            self.solo = None
        self.runs.pop(run.key, None)
        if run.slot >= 0:
            self.free(run.slot)
            run.slot = -1

    # -- ends ---------------------------------------------------------------------------------------

    def requeue(self, key: Key, task_id: str, message: Message | None = None) -> None:
        """Hands an entry back, uncharged, with the next cycle."""
        self.completions[key[0]].add(Requeued(key[1], task_id, message=message))

    def end_unrun(self, key: Key, kind: str, end: End) -> None:
        """An entry ends that was never a run here; it is counted when Redis has its end.

        Until then it has a slot, as a run has, so that the supervisor can count it if the worker dies. Where
        none is free it goes without one: such a death then leaves its end uncounted.
        """
        counter = self.tally.counter(key[0], kind, end)
        slot = self.claim(key, time.monotonic_ns())
        if slot >= 0:
            self.board.finish(slot, counter)
        self.unrun[key] = Unrun(slot, counter)

    def recount(self, keys: Iterable[Key], end: End) -> None:
        """These entries have ended in another way than they were to be counted as."""
        for key in keys:
            unrun = self.unrun.get(key)
            if unrun is not None:
                unrun.counter = self.tally.instead(unrun.counter, end)
            holder = unrun or self.runs.get(key)
            if holder is not None and holder.slot >= 0:
                counter = self.board.counter(holder.slot)
                if counter:  # else it is requeued, and counts as nothing
                    self.board.finish(holder.slot, self.tally.instead(counter, end))

    def take_batches(self, resting: Collection[int]) -> list[Batch]:
        """The commands that the next cycle sends. What belongs to resting queues stays here."""
        batches, self.unsent = self.unsent, []
        if resting:
            self.unsent = [batch for batch in batches if batch.queue in resting]
            batches = [batch for batch in batches if batch.queue not in resting]
        if self.step_writer.changed:  # first: the end of a task may be its retry
            batches += [
                Batch(queue, made, steps=steps) for queue, made, steps in self.step_writer.take(resting)
            ]
        for index, completions in enumerate(self.completions):
            if len(completions) and index not in resting:
                batches += [Batch(index, *made) for made in completions.take()]
        return batches

    def written(self, batch: Batch) -> None:
        """Redis has carried out a command: the ends are counted, and the slots free."""
        pop, index, free, free_slots = self.runs.pop, batch.queue, self.board.free, self.free_slots
        for entry in batch.entries:
            run = pop((index, entry), None)
            if run is not None:
                free(run.slot)
                free_slots.append(run.slot)
                run.slot = -1
            elif self.unrun:
                unrun = self.unrun.pop((index, entry), None)
                if unrun is None:
                    continue
                if unrun.slot >= 0:
                    self.free(unrun.slot)
                else:
                    self.tally.count(unrun.counter)

    def refused(self, batch: Batch, error: BrokerError) -> None:
        """Redis has refused a command: it is sent again.

        An entry in it that was never a run leaves its slot to others. Otherwise a queue whose dead letters
        Redis refuses, and which is full of undecodable messages, would fill the board and keep all tasks from
        running.
        """
        batch.failed(error)
        self.unsent.append(batch)
        for entry in batch.entries if self.unrun else ():
            unrun = self.unrun.get((batch.queue, entry))
            if unrun is not None and unrun.slot >= 0:
                self.board.finish(unrun.slot)  # without a counter: freed, and not counted
                self.free(unrun.slot)
                unrun.slot = -1
