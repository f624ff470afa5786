"""Replaces workers that have a stuck task, and decides how long each may linger for its other tasks.

A task is stuck if it still runs ``kill_grace`` after its timeout, or after a cancellation that has to end it.
Only a kill ends its thread. The worker first gives its place to a successor and drains. The stuck task stays
on its board, so its lease is renewed and no retry runs beside it. If it ends after all, its outcome counts
and the worker drains like any replaced one.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from chronosd.config.pools import pool_of
from chronosd.ipc.board import SlotState
from chronosd.log import get_logger
from chronosd.supervisor.maintenance.task_lookup import LOOKUP_S, TaskLookup
from chronosd.supervisor.processes.blame import Entry, Reason
from chronosd.supervisor.processes.fleet import Fleet
from chronosd.supervisor.processes.worker import Worker

log = get_logger("chronosd.supervisor")

_LINGERING_PER_WORKER = 2
"""Each keeps its memory, and a backlog of stuck tasks leaves one behind after every timeout."""
_BLOCKED_S = 1.0
"""A stuck coroutine that has had the event loop this long will not let other tasks finish."""
_FROZEN_S = 10.0
"""The same if the board does not show what blocks the loop, such as a thread with the interpreter lock."""

Finding = tuple[Reason, frozenset[Entry]]
"""Why a worker is to be killed, and the tasks to blame."""


class StuckWorkers:
    """Instants are monotonic seconds."""

    def __init__(self, fleet: Fleet, task_lookup: TaskLookup) -> None:
        self._fleet = fleet
        self._task_lookup = task_lookup
        self._stuck_since: dict[Worker, float] = {}
        self._unlogged: list[tuple[Worker, frozenset[Entry], float]] = []
        """Stuck tasks whose ids are being looked up, and when they were found."""

    def begin_look(self, now: float) -> None:
        """Logs what earlier looks have found, and forgets workers that have ended."""
        unlogged, self._unlogged = self._unlogged, []
        for worker, stuck, found_at in unlogged:
            if now - found_at < LOOKUP_S and self._task_lookup.is_pending(stuck):
                self._unlogged.append((worker, stuck, found_at))
                continue
            tasks = self._task_lookup.describe(stuck)[:20]
            log.warning(
                "task stuck, worker drains", worker=worker.spec.index, pid=worker.child.pid, tasks=tasks
            )
        self._stuck_since = {worker: at for worker, at in self._stuck_since.items() if worker.exit is None}

    def check(self, worker: Worker, now: float) -> Finding | None:
        """Replaces the worker if a task of it is stuck. Returns a finding once it has to be killed."""
        overdue, cancelled = self._stuck_tasks(worker, now)
        stuck = overdue | cancelled
        if not stuck:
            self._stuck_since.pop(worker, None)
            return (Reason.STUCK, stuck) if self._is_surplus(worker, now) else None
        if worker not in self._stuck_since:
            self._stuck_since[worker] = now
            self._task_lookup.ask(stuck)
            self._unlogged.append((worker, stuck, now))
            if not self._fleet.stopping:
                self._fleet.vacate(worker, Reason.STUCK, now)
        if (
            now < self._kill_at(worker, cancelled)
            and _can_finish_others(worker, stuck, now)
            and not self._is_surplus(worker, now)
        ):
            return None
        return Reason.OVERRUN if overdue else Reason.CANCEL, stuck

    def _stuck_tasks(self, worker: Worker, now: float) -> tuple[frozenset[Entry], frozenset[Entry]]:
        """Those past their timeout, and those that were cancelled."""
        running = {(s.queue, s.entry): s for s in worker.board.read() if s.state is SlotState.RUNNING}
        limit_ns = (now - self._fleet.config.kill_grace) * 1e9
        return (
            frozenset(entry for entry, slot in running.items() if 0 < slot.deadline_ns < limit_ns),
            frozenset(entry for entry, (at, _) in worker.cancelled.items() if at <= now and entry in running),
        )

    def _kill_at(self, worker: Worker, cancelled: Collection[Entry]) -> float:
        """Sooner after a cancellation: the task may be doing harm."""
        config = self._fleet.config
        cancelled_at = min((worker.cancelled[entry][0] for entry in cancelled), default=math.inf)
        return min(self._stuck_since[worker] + config.shutdown_timeout, cancelled_at + config.kill_grace)

    def _is_surplus(self, worker: Worker, now: float) -> bool:
        """Whether it lingers, and later ones of its pool use up the limit."""
        if worker.reason is not Reason.STUCK:
            return False
        pool, leaving = pool_of(worker.spec.config), self._fleet.leaving
        size = sum(place.pool.name == pool.name for place in self._fleet.places) or pool.workers
        later = [
            one
            for one in leaving[leaving.index(worker) + 1 :]
            if one.reason is Reason.STUCK and pool_of(one.spec.config).name == pool.name
        ]
        if len(later) < _LINGERING_PER_WORKER * size:
            return False
        staying = sum(
            _can_finish_others(one, frozenset.union(*self._stuck_tasks(one, now)), now) for one in later
        )
        return staying >= _LINGERING_PER_WORKER * size


def _can_finish_others(worker: Worker, stuck: Collection[Entry], now: float) -> bool:
    """Whether a kill would repeat tasks that the worker can still finish."""
    current = worker.board.current
    has_the_loop = current is not None and (current.queue, current.entry) in stuck
    if worker.beat_age_s(now) > (_BLOCKED_S if has_the_loop else _FROZEN_S):
        return False
    return any(
        slot.state in (SlotState.RUNNING, SlotState.FINISHING) and (slot.queue, slot.entry) not in stuck
        for slot in worker.board.read()
    )
