"""A simulated container whose workers start tasks as their `MemoryBudget` allows. Sizes are in MiB."""

from collections import Counter, deque
from dataclasses import dataclass, field

from chronosd.ipc.costs import Costs
from chronosd.worker.auto.memory_budget import MemoryBudget
from chronosd.worker.auto.memory_needs import MIB, MemoryNeeds

STEP_S = 0.05
SLOTS = 64
BASELINE = 40
FOREVER = float("inf")


class OutOfMemory(AssertionError):
    pass


@dataclass(eq=False)
class Job:
    """A simulated task that uses ``size`` from ``after_s`` until its end.

    The first task of a kind in a worker also loads ``cache``, which stays.
    """

    kind: str
    size: float = 0.05
    duration_s: float = 1.0
    after_s: float = 0.0
    cache: float = 0.0
    grows: bool = False
    """Whether the task grows linearly, and reaches its size only at its end."""
    buffer: float = 0.0
    """The memory that the task takes from the application's pool, which never releases memory."""
    started_at: float | None = None
    ended_at: float | None = None

    def size_at(self, age_s):
        if self.grows:
            return self.size * age_s / self.duration_s
        return self.size if age_s >= self.after_s else 0


def jobs(number, kind, size=0.05, duration_s=1.0, **options):
    return [Job(kind, size, duration_s, **options) for _ in range(number)]


@dataclass
class Worker:
    needs: MemoryNeeds
    budget: MemoryBudget
    running: list = field(default_factory=list)
    caches: dict = field(default_factory=dict)
    in_tasks: float = 0.0
    pool: float = 0.0

    @property
    def used(self):
        return BASELINE + self.in_tasks + self.pool + sum(self.caches.values())


class Machine:
    """A simulated container with a memory limit, and its workers.

    With ``keeps_blocks``, the allocator never returns memory, and gives it to later tasks instead.
    """

    def __init__(self, limit, workers=2, *, keeps_blocks=False, exempt=()):
        self.limit, self.keeps_blocks, self.exempt = limit, keeps_blocks, exempt
        self.table = Costs()
        self.workers = [self.new_worker() for _ in range(workers)]
        self.queue = deque()
        self.now = 100.0
        self.most = Counter()

    def new_worker(self):
        needs = MemoryNeeds(self.table, is_trimmed=not self.keeps_blocks)
        return Worker(needs, MemoryBudget(needs, SLOTS, self.exempt))

    @property
    def free(self):
        return self.limit - sum(worker.used for worker in self.workers)

    def run(self, added=(), *, until=None, seconds=600):
        """Adds tasks, and simulates until they have ended or ``until`` holds. Returns the seconds taken.

        Tasks that last for ever are not waited for.
        """
        self.queue.extend(added)
        until = until or (lambda: all(job.ended_at or job.duration_s == FOREVER for job in added))
        for step in range(round(seconds / STEP_S)):
            if until():
                return step * STEP_S
            self._step()
        raise AssertionError("stalled")

    def restart_after_kill(self):
        """Replaces all workers. Their tasks return to the queue."""
        killed = [worker.budget.reservation(self.now) for worker in self.workers]
        self.queue.extendleft(job for worker in self.workers for job in worker.running)
        self.workers = [self.new_worker() for _ in self.workers]
        for worker in self.workers:
            for row in killed:
                worker.needs.distrust(row, for_memory=True, free=int(self.free * MIB))

    def _step(self):
        self.now += STEP_S
        for worker in self.workers:
            self._advance(worker)
        if self.free < 0:
            raise OutOfMemory(Counter(job.kind for worker in self.workers for job in worker.running))
        for worker in self.workers:
            used = int(worker.used * MIB)
            worker.needs.observe(used, used, Counter(job.kind for job in worker.running), self.now)
        for worker in self.workers:
            self._start(worker)
        self.most |= Counter(job.kind for worker in self.workers for job in worker.running)

    def _advance(self, worker):
        worker.pool = max(worker.pool, sum(job.buffer for job in worker.running))
        for job in list(worker.running):
            worker.caches.setdefault(job.kind, job.cache)
            if self.now - job.started_at >= job.duration_s:
                worker.running.remove(job)
                worker.needs.of(job.kind).note_end(job.duration_s, self.now)
                job.ended_at = self.now
        held = sum(job.size_at(self.now - job.started_at) for job in worker.running)
        worker.in_tasks = max(held, worker.in_tasks) if self.keeps_blocks else held

    def _start(self, worker):
        others = [other.budget.reservation(self.now) for other in self.workers if other is not worker]
        worker.budget.update(int(self.free * MIB), others, self.now)
        refused = set()
        for job in list(self.queue):
            if len(worker.running) == SLOTS:
                return
            if job.kind in refused or not worker.budget.start(0, worker.needs.of(job.kind), self.now):
                refused.add(job.kind)
                continue
            self.queue.remove(job)
            worker.running.append(job)
            job.started_at = self.now
