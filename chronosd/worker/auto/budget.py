"""Decides how many sync tasks a worker has CPU time for. It performs no I/O, and reads no clock.

The **demand** of a task is the share of a core that it would use if it ran alone: nearly 1 if it computes,
nearly 0 if it waits or is brief. The **load** is the sum over the running tasks, and tasks start while it is
below the limit. A task begins with the recent demand of its kind, or with 1 if the kind is new. Once it has
waited longer than its kind usually does, only its measured demand counts.

A thread that waits for the GIL or for a core looks idle. Time is therefore scaled by the **speed**: the share
of a core that a computing task gets at the moment.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

_HEADROOM = 0.5
"""Load beyond the cores: tasks still start beside one long computation, and no core idles between tasks."""

_SHORTEST_S = 0.5
"""A task's CPU time is spread over at least this long, so that brief tasks are fetched in batches."""

_LIGHT = 0.1  # a task with less demand is never held back
_NEGLIGIBLE = 0.002  # 64 tasks with this demand hardly add to the load
_GRACE_S = 0.1  # how much longer than usual a task may wait before it counts as waiting
_RECENT_S = 1.0  # the time constant of a task's averages
_MEMORY = 0.9  # the weight that a kind's history keeps with each task that ends
_SATURATED = 0.8  # threads that want this share of a core delay each other
_POLL_CPU_S = 0.00025  # a thread that runs for less at a time may be polling for another task,
_POLLING_AFTER_S = 2.0  # and counts as waiting after this long


class Usage(NamedTuple):
    """What a running task has used."""

    age_s: float
    cpu_s: float = 0.0
    """CPU time of its thread since it started."""
    slices: int = 0
    """How often its thread was scheduled since the last sample."""
    children: int = 0
    """Runnable threads in its child processes."""
    queued_s: float = 0.0
    """How long its thread waited for a core since the last sample."""


class Sample(NamedTuple):
    """What the process has done since the last sample."""

    span_s: float
    cpu_s: float
    queued_s: float
    """How long its threads waited for a core."""
    shared_s: float
    """CPU time of threads that may work for any task, such as a native library's pool."""
    shared_children: int
    """Runnable threads in child processes that may work for any task."""
    tasks: Mapping[Hashable, Usage]

    @property
    def is_saturated(self) -> bool:
        """Whether its threads delayed each other."""
        return self.cpu_s + self.queued_s >= _SATURATED * self.span_s


@dataclass(slots=True)
class _Kind:
    """Decaying sums over the tasks that have ended. They begin as those of a task that computes."""

    cpu_s: float = _SHORTEST_S / 2
    duration_s: float = _SHORTEST_S / 2
    demand: float = 1.0
    highest_demand: float = 1.0
    longest_wait_s: float = 0.0
    longest_cpu_s: float = 0.0
    running: int = 0

    def learn(self, cpu_s: float, wait_s: float) -> None:
        self.cpu_s = _MEMORY * self.cpu_s + cpu_s
        self.duration_s = _MEMORY * self.duration_s + max(cpu_s + wait_s, _SHORTEST_S)
        self.demand = min(self.cpu_s / self.duration_s, self.highest_demand)
        self.longest_wait_s = max(_MEMORY * self.longest_wait_s, wait_s)
        self.longest_cpu_s = max(_MEMORY * self.longest_cpu_s, cpu_s)


@dataclass(slots=True)
class _Task:
    queue: int
    kind_name: str
    kind: _Kind
    demand: float
    seen: Usage = Usage(0.0)  # noqa: RUF009 - a tuple
    cpu_s: float = 0.0
    """With the work of other threads and of child processes."""
    duration_s: float = 0.0
    """Scaled by the speed."""
    asleep_s: float = 0.0
    """Time in which it certainly waited: a thread that wants the GIL wakes every 5 ms."""
    unscaled: tuple[float, float] = (0.0, 0.0)
    """The seconds of the last note, and those in which its children computed."""
    recent_s: float = 0.0
    recent_cpu_s: float = 0.0
    recent_children_s: float = 0.0
    recent_slices: float = 0.0

    @property
    def wait_s(self) -> float:
        return max(self.duration_s - self.cpu_s, self.asleep_s, 0.0)

    def note(self, usage: Usage, shared_s: float = 0.0, shared_children: float = 0.0) -> None:
        """Adds what it has used since the last call."""
        span_s = max(usage.age_s - self.seen.age_s, 0.0)  # an application's tests may freeze the clock
        cpu_s = usage.cpu_s - self.seen.cpu_s + shared_s
        children_s = span_s * min(usage.children + shared_children, 1.0)
        self.seen, self.unscaled = usage, (span_s, children_s)
        self.cpu_s += cpu_s
        is_asleep = not usage.slices and cpu_s + children_s < _NEGLIGIBLE * span_s
        self.asleep_s += span_s if is_asleep else -usage.queued_s
        kept = math.exp(-span_s / _RECENT_S)
        self.recent_s = kept * self.recent_s + span_s
        self.recent_cpu_s = kept * self.recent_cpu_s + cpu_s
        self.recent_children_s = kept * self.recent_children_s + children_s
        self.recent_slices = kept * self.recent_slices + usage.slices

    def scale(self, speed: float) -> None:
        """Completes :meth:`note`, once the speed is known from the notes of all tasks."""
        span_s, children_s = self.unscaled
        self.duration_s += span_s * speed
        self.cpu_s += children_s * speed

    def estimate_demand(self, speed: float) -> float:
        kind, recent_s = self.kind, self.recent_s + _GRACE_S
        computes_longer = self.cpu_s > 2 * kind.longest_cpu_s
        waits_longer = self.wait_s > 2 * kind.longest_wait_s + _GRACE_S
        is_polling = (
            self.seen.age_s > _POLLING_AFTER_S and self.recent_cpu_s < self.recent_slices * _POLL_CPU_S
        )
        if is_polling and computes_longer:
            return min(self.recent_children_s / recent_s, kind.highest_demand)
        busy_s = self.recent_children_s + self.recent_cpu_s / speed
        highest = kind.highest_demand if computes_longer else kind.demand
        measured = min(busy_s / recent_s, self.cpu_s / _GRACE_S, highest)
        return measured if waits_longer else max(measured, kind.demand)


class Budget:
    """The rule for one worker. Queues are known by their index, and tasks by any key.

    Args:
        queues: how many the worker serves.
        cores: its share of the host's CPUs, at least 1.
        is_timed: whether the tasks of a queue cannot wait in the worker.
        exempt: kinds that never count, because the operator has chosen how many run at once.
    """

    def __init__(
        self, queues: int, cores: int, is_timed: Callable[[int], bool], exempt: Collection[str] = ()
    ) -> None:
        self._is_timed = is_timed
        self._cores = cores
        self._kinds: defaultdict[str, _Kind] = defaultdict(_Kind)
        self._kinds.update({kind: _Kind(demand=0.0, highest_demand=0.0) for kind in exempt})
        self._tasks: dict[Hashable, _Task] = {}
        self._queue_loads = [0.0] * queues
        self._recent_s = self._recent_cpu_s = self._recent_queued_s = 0.0
        self._speed = 1.0
        self.negligible: set[str] = set()
        """Kinds whose tasks need not be counted unless a sample finds them running."""
        self.load = 0.0
        self.limit = 1 + _HEADROOM
        self.tasks_per_core = [1.0] * queues
        """How many tasks of each queue are expected to fit a core. It grows by one with each start, and falls
        at once with a task that computes."""

    @property
    def is_spent(self) -> bool:
        """Whether tasks that compute have to wait."""
        return self.load >= self.limit

    def may_spin(self, key: Hashable) -> bool:
        """Whether a running task adds to the load by something other than a child process."""
        task = self._tasks[key]
        return task.demand >= _LIGHT and not task.seen.children

    def admits(self, queue: int, kind: str) -> bool:
        """Whether a task may start. One more core is allowed for a kind that does not run yet, because the
        running tasks may be waiting for it, and for a task that cannot wait."""
        known = self._kinds[kind]
        spare = 1 if not known.running or self._is_timed(queue) else 0
        return known.demand < _LIGHT or self.load < self.limit + spare

    def room(self, queue: int) -> int:
        """How many tasks to fetch from a queue. One whose tasks wait stays open beside one that computes."""
        per_core = self.tasks_per_core[queue]
        reserved = int((_HEADROOM - self._queue_loads[queue]) * per_core)
        unused = 0 if self.is_spent else max(int((self.limit - self.load) * per_core), 1)
        return max(reserved, unused)

    def start(self, key: Hashable, queue: int, kind: str) -> bool:
        """Counts a task as running if it may start. Returns whether it may."""
        demand = self._kinds[kind].demand
        per_core = math.inf if demand < _NEGLIGIBLE else 1 / demand
        self.tasks_per_core[queue] = min(self.tasks_per_core[queue] + 1, per_core)
        if is_admitted := self.admits(queue, kind):
            self.track(key, queue, kind)
        return is_admitted

    def track(self, key: Hashable, queue: int, kind: str) -> None:
        """Counts a task as running, unless it is counted already. Each task of a sample must be."""
        if key not in self._tasks:
            known = self._kinds[kind]
            known.running += 1
            self._tasks[key] = task = _Task(queue, kind, known, 0.0)
            self._set_demand(task, known.demand)

    def end(self, key: Hashable, cpu_s: float, age_s: float) -> None:
        """A task has ended, and its thread has used ``cpu_s``. The age is 0 if it never began."""
        task = self._tasks.pop(key)
        task.kind.running -= 1
        self._set_demand(task, 0.0)
        if age_s:
            task.note(Usage(age_s, cpu_s, 0, task.seen.children))
            task.scale(self._speed)
            task.kind.learn(task.cpu_s, task.wait_s)
        if task.kind.demand < _NEGLIGIBLE:
            self.negligible.add(task.kind_name)
        else:
            self.negligible.discard(task.kind_name)

    def observe(self, sample: Sample) -> None:
        """Corrects the demands of the running tasks, and the limit."""
        tasks = [(self._tasks[key], usage) for key, usage in sample.tasks.items()]
        expected = sum(task.kind.demand + _NEGLIGIBLE for task, _ in tasks)
        for task, usage in tasks:
            share = (task.kind.demand + _NEGLIGIBLE) / expected
            task.note(usage, sample.shared_s * share, sample.shared_children * share)
        busiest = max((task.recent_cpu_s / (task.recent_s + _GRACE_S) for task, _ in tasks), default=0.0)
        self._measure_speed(sample, busiest)
        for task, _ in tasks:
            task.scale(self._speed)
            self._set_demand(task, task.estimate_demand(self._speed))
        # Code outside the GIL shows by using the cores that it gets, and then gets another.
        children = sample.shared_children + sum(usage.children for _, usage in tasks)
        used = round(self._recent_cpu_s / self._recent_s + children)
        self.limit = min(max(used, 1), self._cores) + _HEADROOM

    def _measure_speed(self, sample: Sample, busiest: float) -> None:
        kept = math.exp(-4 * sample.span_s / _RECENT_S)
        self._recent_s = kept * self._recent_s + sample.span_s
        self._recent_cpu_s = kept * self._recent_cpu_s + sample.cpu_s
        self._recent_queued_s = kept * self._recent_queued_s + sample.queued_s
        used, queued = self._recent_cpu_s / self._recent_s, self._recent_queued_s / self._recent_s
        if used + queued < _SATURATED and not sample.is_saturated:
            self._speed = 1 - queued
        else:  # the lower bound is for many tasks of which none computes all the time
            self._speed = min(max(busiest, used / 4 / (self.limit - _HEADROOM), 0.01), 1.0)

    def _set_demand(self, task: _Task, demand: float) -> None:
        self.load += demand - task.demand
        self._queue_loads[task.queue] += demand - task.demand
        task.demand = demand
