"""A task that has crashed workers runs alone, so that no other task is charged for its next crash.

If its worker was killed for the task's timeout, the next attempt will probably take as long. It then needs
its pool's last-attempt lock, and the worker is replaced: see
:mod:`chronosd.supervisor.processes.last_attempts`.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from chronosd.ipc.last_attempt_lock import LastAttemptLock
from chronosd.worker.execution.run import Run

FIRST_WAIT_S = 5.0
"""The initial wait until a task can run alone; see `IsolationWaits`."""

MAX_REMEMBERED = 1000
"""The number of tasks whose last wait is remembered. The least recently postponed is dropped first."""

WARN_EVERY_S = 60.0


class IsolationWaits:
    """Decides how long the worker waits until a task can run alone. Instants are monotonic seconds.

    The worker fetches nothing while it waits for its other tasks to end. A handler that takes many minutes
    would keep it idle for that long, and one such task per worker would stall the daemon. The wait is
    therefore limited, and the task is then postponed for the same time. Each wait is twice as long as the
    last, and eventually outlasts any handler, so no task starves. Each wait is followed by an equally long
    cooldown without waits, so waiting takes at most half of the worker's time.
    """

    def __init__(self) -> None:
        self._waited: dict[str, float] = {}  # by task id, the latest last
        self._cooldown_ends_at = 0.0

    def wait_s(self, task_id: str) -> float:
        """How long to wait for a task before it is postponed."""
        waited_s = self._waited.get(task_id)
        return FIRST_WAIT_S if waited_s is None else 2 * waited_s

    def cooldown_s(self, now: float) -> float:
        """The delay of a task that is postponed at once because of the cooldown; 0 to wait for it.

        The delay is at most the initial wait, even if the cooldown is longer: another worker may be free.
        """
        return max(0.0, min(self._cooldown_ends_at - now, FIRST_WAIT_S))

    def timed_out(self, task_id: str, now: float) -> float:
        """Records that the wait of :meth:`wait_s` has run out. Returns the task's delay."""
        wait_s = self.wait_s(task_id)
        self._waited.pop(task_id, None)
        self._waited[task_id] = wait_s
        if len(self._waited) > MAX_REMEMBERED:
            del self._waited[next(iter(self._waited))]
        self._cooldown_ends_at = now + wait_s
        return wait_s

    def started(self, task_id: str, waited_s: float, now: float) -> None:
        """Records that the task now runs alone, and resets its wait."""
        self._waited.pop(task_id, None)
        self._cooldown_ends_at = max(self._cooldown_ends_at, now + waited_s)


class Isolation:
    """The run that is, or waits to be, the worker's only active run. Instants are monotonic seconds."""

    def __init__(self, max_crashes: int) -> None:
        # with max_crashes 1 there is no crash before the last: a task without one runs beside others
        self.min_crashes = max(max_crashes - 1, 1)
        """A task with so many crashes runs alone."""
        self.run: Run | None = None
        self.waits = IsolationWaits()
        self.last_attempt_lock: LastAttemptLock | None = None
        """None if the worker would not be replaced."""
        self._leave: Callable[[], object] | None = None
        self._began_at = 0.0
        self._warn_at = -math.inf

    @property
    def is_set_aside(self) -> bool:
        """Whether the worker has been replaced because of its isolated run."""
        return self._leave is not None

    def share(self, lock: LastAttemptLock) -> None:
        """From now on, last attempts after timeouts take turns with those in the pool's other workers."""
        self.last_attempt_lock = lock

    def set_aside(self, leave: Callable[[], object]) -> None:
        """The worker has been replaced: its run waits without a limit, and ``leave`` is called after it."""
        self._leave = leave
        if self.run is None:
            leave()

    def should_warn(self, now: float) -> bool:
        """Whether a wait for the last-attempt lock is to be logged as a warning. A whole backlog may be
        waiting."""
        if is_due := now >= self._warn_at:
            self._warn_at = now + WARN_EVERY_S
        return is_due

    def begin(self, run: Run, now: float) -> None:
        """The run begins to wait for the others to end."""
        self.run, self._began_at = run, now

    def note_start(self, run: Run, now: float) -> None:
        """The others have ended, and the run starts."""
        self.waits.started(run.message.id, now - self._began_at, now)

    def give_up_if_overdue(self, now: float) -> tuple[float, float] | None:
        """Ends a wait that has run out. Returns the task's delay and how long it has waited, or None."""
        waited_s = now - self._began_at
        if self.run is None or self.is_set_aside or waited_s < self.waits.wait_s(self.run.message.id):
            return None
        task_id = self.run.message.id
        self.release(self.run)
        return self.waits.timed_out(task_id, now), waited_s

    def release(self, run: Run) -> None:
        """Ends the isolation if it is that of this run."""
        if run is not self.run:
            return
        self.run = None
        if self._leave is not None:
            self._leave()  # the last-attempt lock is held until the process exits
        elif self.last_attempt_lock is not None:
            self.last_attempt_lock.release()
