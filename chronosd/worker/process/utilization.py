"""For ``min_workers``: measures what keeps a worker from taking tasks although it has free slots."""

from __future__ import annotations

import time

from chronosd.worker.state.worker import WorkerState


class UtilizationMeter:
    """Computes `Cell.UTILIZATION` and `Cell.CROWDED`. The supervisor counts the occupied slots itself."""

    def __init__(self, worker: WorkerState) -> None:
        self._worker = worker
        self._cpu_s, self._measured_at = time.process_time(), time.monotonic()

    def percent(self) -> int:
        """The higher of the use of one core since the last call, and the use of the CPU budget."""
        worker, cpu_s, now = self._worker, time.process_time(), time.monotonic()
        of_core = (cpu_s - self._cpu_s) / max(now - self._measured_at, 0.1)  # the first call follows at once
        self._cpu_s, self._measured_at = cpu_s, now
        if worker.isolation.run is not None:  # a task runs alone
            return 100
        if worker.computing_tasks and self._limited_tasks():  # the budget may omit them
            return 100
        return int(100 * max(of_core, worker.governor.cpu_utilization if worker.governor else 0.0))

    def crowded(self) -> int:
        """How many limited tasks compute beside the one task for which the worker's core suffices."""
        others = self._worker.computing_tasks - 1
        return min(others, self._limited_tasks()) if others > 0 else 0

    def _limited_tasks(self) -> int:
        worker = self._worker
        return sum(
            worker.spreader.holds_slot(run) for run in worker.executor.running if not run.handler.is_async
        )
