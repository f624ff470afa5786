"""Spreads CPU-bound tasks with ``max_in_flight`` or ordered keys over the workers of all hosts.

The cycle that ends a limited task also fetches its replacement, so each slot of a ``max_in_flight``, and each
ordered key, stays in its worker. Several slots can end up in one worker, for example while another worker
restarts. Their tasks would then share one core until the backlog ends.

A worker whose other tasks fill its core therefore *leaves* the slot of a CPU-bound task to others. It
releases the slot without fetching, and for a short time only replaces the queue's other tasks as they end.
The supervisors offer the slot to their workers, and a worker with a free core keeps it. If no worker takes
the slot, this worker's core stays busy, but the limited tasks are delayed. The worker therefore leaves slots
only for a small share of the time, unless it knows of a sibling with fewer tasks.

Redis enforces the limits and the order as in any fetch, so a wrong decision costs only time.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Mapping, Sequence

from chronosd.broker.tasks.limits import Limit
from chronosd.worker.balance import Balancer
from chronosd.worker.execution.run import Run
from chronosd.worker.pick import Picker

MIN_CPU_S = 0.015
"""The CPU time from which a task counts as CPU-bound.

The slot of a task that has used less is never left to other workers.
"""

MAX_LEAVE_S = 1.25
"""The longest time that a busy worker waits for another worker to take over a ``max_in_flight`` slot.

Even a daemon on standby can notice the free slot in this time, since it checks limited queues every second.
"""

_LEAVE_FACTOR = 10
"""A factor that limits how long a busy worker waits for another to take over a ``max_in_flight`` slot.

It multiplies the CPU time of the task that has freed the slot, so short tasks have short delays.
"""

PAUSE_S = 1.0
"""The minimum time between a busy worker's tries to pass a ``max_in_flight`` slot to another worker."""

_PAUSE_FACTOR = 15
"""A factor that spaces out a busy worker's tries to pass a ``max_in_flight`` slot to another worker.

It multiplies the duration of the last try, so an unwanted slot is idle for at most a sixteenth of the time.
It does not apply while a sibling has fewer tasks.
"""

Ended = Mapping[int, Sequence[Run | None]]
"""The runs that a cycle acknowledges, by queue. None stands for an entry that has no run."""


class Spreader:
    """Lets less busy workers take over CPU-bound work under a ``max_in_flight`` or an ordered key.

    When such a task ends, its worker normally fetches the next task at once. A worker with a busy core waits
    briefly instead, so that another worker can take the freed slot.

    Args:
        limits: the queue-wide limits, by queue index; None for a queue without any.
        wake: called when the worker may fill the slot itself again.
    """

    def __init__(
        self, picker: Picker, balancer: Balancer, limits: Sequence[Limit | None], wake: Callable[[], None]
    ) -> None:
        self._picker = picker
        self._balancer = balancer
        self._limits = limits
        self._wake = wake
        self._slots = 0
        self._timer: asyncio.TimerHandle | None = None
        self._began_at = self._stopped_at = 0.0
        """When this worker last began and stopped leaving ``max_in_flight`` slots to others (monotonic)."""
        self.queue: int | None = None
        """The queue whose freed ``max_in_flight`` slot is being left for another worker, if any."""

    def holds_slot(self, run: Run) -> bool:
        """Whether a run counts towards a ``max_in_flight``, or occupies an ordered key."""
        limit = self._limits[run.queue]
        return bool(run.key_slot or (limit is not None and limit.max_in_flight))

    def have_computed(self, runs: Sequence[Run | None]) -> bool:
        """Whether all these ended runs were CPU-bound, and held a ``max_in_flight`` slot or ordered key."""
        return all(run is not None and run.cpu_s >= MIN_CPU_S and self.holds_slot(run) for run in runs)

    def review(self, ended: Ended, paused: Collection[int], *, is_core_busy: bool) -> int:
        """Decides whether this worker is too busy to replace its ended CPU-bound tasks in a limited queue.

        If so, ``self.queue`` names that queue for a short time, in which other workers can take the freed
        slots. Returns how many tasks the cycle may fetch from ``self.queue``, if that is set.

        Args:
            is_core_busy: the worker's running tasks fill its core.
        """
        if self.queue is not None:
            # Tasks that end during the wait are replaced as usual.
            replacements = len(ended.get(self.queue, ()))
            if not ((replacements or is_core_busy) and self._is_only_backlog(self.queue, paused)):
                self.stop()
            return replacements
        if is_core_busy and self._has_paused():
            for queue, runs in ended.items():
                if self.have_computed(runs) and self._is_only_backlog(queue, paused):
                    self._begin(queue, [run.cpu_s for run in runs if run is not None])
                    break
        return 0

    def note_offer(self, queue: int, count: int) -> None:
        """Ends any pause in fetching from a queue, if the offer of ``count`` tasks has some for this worker.

        A busy worker pauses so that other workers can take over its ``max_in_flight`` slots. Tasks beyond the
        number of those slots need not wait.
        """
        if queue == self.queue and count > self._slots:
            self.stop()

    def note_arrival(self, queue: int) -> None:
        """Ends any pause in fetching from a queue, because the queue has a new task.

        A busy worker pauses so that others can take over its ``max_in_flight`` slots, which the new task may
        not need.
        """
        if queue == self.queue:
            self.stop()

    def stop(self) -> None:
        """Fetches from ``self.queue`` again, after a pause in which other workers could take over its tasks.

        Redis may still leave the next task to a less busy sibling.
        """
        assert self.queue is not None
        assert self._timer is not None
        self._timer.cancel()
        self._picker.arrived(self.queue)
        self.queue, self._stopped_at = None, time.monotonic()
        self._wake()

    def _begin(self, queue: int, cpu_times_s: Sequence[float]) -> None:
        self.queue, self._slots, self._began_at = queue, len(cpu_times_s), time.monotonic()
        leave_s = min(_LEAVE_FACTOR * max(cpu_times_s), MAX_LEAVE_S)
        self._timer = asyncio.get_running_loop().call_later(leave_s, self.stop)

    def _has_paused(self) -> bool:
        """Whether enough time has passed since the worker last left slots to others, to do so again."""
        paused_s = time.monotonic() - self._stopped_at
        if paused_s < PAUSE_S:
            return False
        is_long = paused_s >= _PAUSE_FACTOR * (self._stopped_at - self._began_at)
        # A sibling with fewer tasks may well take the slot, so `PAUSE_S` is then enough.
        return is_long or min(self._balancer.sibling_loads(), default=0) < 0

    def _is_only_backlog(self, queue: int, paused: Collection[int]) -> bool:
        """Whether all unpaused queues except ``queue`` are empty.

        Only then may the worker pause its fetches from ``queue``. Otherwise it would fetch from the other
        queues meanwhile, and they would get more than their weights allow.
        """
        return self._picker.all_empty_but({queue, *paused})
