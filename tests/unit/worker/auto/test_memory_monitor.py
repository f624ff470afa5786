"""The monitor of memory on an event loop, with a gauge whose readings the test sets."""

import asyncio
from types import SimpleNamespace

import pytest

from chronosd.ipc.costs import Costs, checksum
from chronosd.ipc.reservations import Reservation, Reservations
from chronosd.worker.auto.memory_budget import MemoryBudget
from chronosd.worker.auto.memory_gauge import Use
from chronosd.worker.auto.memory_monitor import MemoryMonitor
from chronosd.worker.auto.memory_needs import MIB, MemoryNeeds


class Task:
    def __init__(self):
        self.message, self.handler = SimpleNamespace(kind="job"), SimpleNamespace(is_async=False)
        self.queue, self.stored, self.started_ns, self.thread = 0, None, 1, 1


class Bench:
    """Stands in for the gauge. Sizes are MiB."""

    def __init__(self, free, *, oom_kills=0, killed=(), table=None):
        self.free_mib, self.used_mib, self.peak_mib, self.kills = free, 0, 0, oom_kills
        self.running, self.trims = set(), []
        self.needs = MemoryNeeds(table or Costs(), is_trimmed=True)
        self.need = self.needs.of("job")
        reservations = Reservations()
        reservations.take_abandoned = lambda: killed
        budget = MemoryBudget(self.needs, 64)
        self.monitor = MemoryMonitor(
            budget, self.needs, self, reservations, self.running, lambda: self.trims.append(True)
        )

    def free(self, daemon_bytes):
        return self.free_mib * MIB

    def use(self):
        peak, self.peak_mib = max(self.peak_mib, self.used_mib), 0
        return Use(self.used_mib * MIB, peak * MIB)

    def counted_by_siblings(self):
        return 0

    def oom_kills(self):
        return self.kills

    def start(self):
        """The task, or None if it has to wait."""
        if not self.monitor.start(task := Task(), "job"):
            return None
        self.running.add(task)
        return task

    def end(self, task, took_ns=10**6):
        self.running.remove(task)
        self.monitor.end(task, "job", took_ns)

    async def measured(self):
        done = asyncio.Event()
        self.monitor.report_to(lambda _: done.set())
        await done.wait()


def on_a_loop(test):
    def run():
        asyncio.run(test())

    return run


@pytest.mark.parametrize(("oom_kills", "expected_mib"), [(3, 100), (4, 4000)])
def test_the_kernels_count_tells_whether_a_worker_was_killed_for_memory(oom_kills, expected_mib):
    killed = [Reservation(oom_kills=3, kinds={checksum("job"): 1})]
    assert Bench(8000, oom_kills=oom_kills, killed=killed).need.size == expected_mib * MIB


@on_a_loop
async def test_a_light_kind_loses_its_fast_path_when_its_tasks_grow():
    bench = Bench(100_000)
    bench.start()
    assert bench.monitor.light == {"job"}
    bench.used_mib = 60_000
    bench.free_mib = 40_000
    await bench.measured()
    assert (bench.monitor.light, bench.monitor.fetchable(0), bench.start()) == (set(), 0, None)


@on_a_loop
async def test_a_large_task_starts_by_a_new_reading():
    bench = Bench(1000)
    assert bench.start()
    bench.free_mib = 150
    assert bench.start() is None


@on_a_loop
async def test_a_task_that_is_taken_back_frees_its_reservation_and_teaches_nothing():
    bench = Bench(200)
    bench.end(bench.start(), took_ns=0)
    assert bench.start()
    await bench.measured()
    assert (bench.need.has_ended, bench.need.running) == (False, 1)


@on_a_loop
async def test_a_peak_between_measurements_counts_and_the_last_one_is_stored():
    bench = Bench(1000, table=(table := Costs()))
    task = bench.start()
    bench.peak_mib = 300
    bench.end(task)
    bench.monitor.close()
    assert MemoryNeeds(table, is_trimmed=True).of("job").size == pytest.approx(300 * MIB, rel=0.01)


@on_a_loop
async def test_threads_that_end_together_share_what_was_released_although_only_one_is_collected():
    bench = Bench(1000)
    tasks = [bench.start() for _ in range(3)]
    bench.used_mib = 90
    await bench.measured()
    bench.used_mib = 0
    for task in tasks:
        task.thread = 0
    bench.end(tasks[0])
    await bench.measured()
    assert bench.need.peak == pytest.approx(30 * MIB)


@on_a_loop
async def test_the_allocator_is_trimmed_after_a_large_task_only_while_memory_is_short():
    bench = Bench(200)
    bench.end(bench.start())
    await bench.measured()
    assert not bench.trims
    task = bench.start()
    while bench.start():
        pass
    bench.end(task)
    await bench.measured()
    assert bench.trims
