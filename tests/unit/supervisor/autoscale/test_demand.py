"""The rule for a pool's size, against a simulated queue whose workers run one task at a time."""

import random
from collections import deque
from itertools import count, pairwise

import pytest

from chronosd.supervisor.autoscale.demand import CONFIRM_S, FULL, SAMPLE_S, Demand

MAXIMUM = 16


def simulate(tasks, seconds, size=1):
    """The size at each sample. ``tasks`` yields each task's arrival and duration, in the order of arrival."""
    demand, tasks, waiting, free_at, sizes = Demand(), iter(tasks), deque(), [0.0] * size, []
    coming = next(tasks, None)
    for step in range(round(seconds / CONFIRM_S)):
        now = step * CONFIRM_S
        while coming and coming[0] <= now:
            waiting.append(coming)
            coming = next(tasks, None)
        while waiting and min(free_at) <= now:
            arrival, duration = waiting.popleft()
            free_at.sort()
            free_at[0] = max(free_at[0], arrival) + duration
        is_sample = step % round(SAMPLE_S / CONFIRM_S) == 0
        if is_sample:
            of_short_tasks = sum(now < at < now + 30 for at in free_at)
            surplus = demand.surplus(len(free_at), sum(at > now for at in free_at), of_short_tasks)
            free_at = sorted(free_at)[min(surplus, len(free_at) - 1) :]
            sizes.append(len(free_at))
        if is_sample or demand.has_backlog:
            backlog = len(waiting) if min(free_at) > now else None
            free_at = (free_at + [now] * demand.growth(len(free_at), backlog))[:MAXIMUM]
    return sizes


def random_arrivals(load, duration_s):
    generator, at = random.Random(1), 0.0
    while True:
        at += generator.expovariate(load / duration_s)
        yield at, duration_s


def growths_after(seconds, sizes):
    return sum(after > before for before, after in pairwise(sizes[round(seconds / SAMPLE_S) :]))


def test_a_burst_gets_the_maximum_within_a_second_and_leaves_one_worker():
    sizes = simulate([(1.0, 0.5)] * 200, 45)
    assert sizes[round(1.5 / SAMPLE_S)] == sizes[round(30 / SAMPLE_S)] == MAXIMUM
    assert sizes[-1] == 1


def test_a_brief_wait_starts_no_worker():
    assert set(simulate([(1.0, 0.1)] * 5, 5)) == {1}
    assert set(simulate([(1.0, 0.001)] * 400, 5)) == {1}


@pytest.mark.parametrize(("between", "growth"), [(0, 1), (None, 0)], ids=["full", "not full"])
def test_brief_waits_add_up_while_the_workers_stay_full(between, growth):
    demand = Demand()
    assert max(demand.growth(1, backlog) for backlog in [1, between, between] * 10) == growth


def test_a_single_peak_or_a_growth_keeps_workers_for_30_seconds():
    demand = Demand()
    assert [demand.surplus(16, load) for load in [16] + [0] * 60] == [0] * 60 + [16]
    assert max(demand.growth(1, 1) for _ in range(10)) == 1
    assert demand.surplus(2, 0) == 0


def test_a_pool_at_most_doubles():
    demand = Demand()
    assert max(demand.growth(3, 1000) for _ in range(10)) == 3


def test_a_pool_gets_no_more_workers_than_it_has_tasks():
    assert max(simulate([(1.0, 100)] * 5, 10)) == 5


@pytest.mark.parametrize("long_tasks", [1, 3])
def test_a_long_task_keeps_only_its_own_worker(long_tasks):
    assert simulate([(1.0, 1000)] * long_tasks + [(1.0, 0.5)] * 200, 60)[-1] == long_tasks


def test_a_trickle_keeps_no_worker_of_a_burst():
    assert simulate(((3.1 * number, 0.1) for number in count()), 60, size=8)[-1] == 1


def test_under_a_constant_load_a_pool_shrinks_only_to_a_size_that_is_clearly_not_full():
    for load in (hundredths / 100 for hundredths in range(20, 400, 3)):
        demand = Demand()
        size = MAXIMUM - max(demand.surplus(MAXIMUM, load, load) for _ in range(60))
        assert (size - 2) * FULL < load < size * FULL - 0.05


@pytest.mark.parametrize("duration_s", [0.07, 0.5, 5])
@pytest.mark.parametrize("load", [0.9, 1.1, 2, 3.9, 6.5])
def test_regular_arrivals_get_a_constant_size(load, duration_s):
    sizes = simulate(((number * duration_s / load, duration_s) for number in count()), 700)
    assert growths_after(120, sizes) == 0
    assert load <= sizes[-1] <= load / 0.75 + 1


@pytest.mark.parametrize("duration_s", [0.07, 0.5, 2])
@pytest.mark.parametrize("load", [0.3, 1, 3])
def test_random_arrivals_rarely_start_a_worker_again(load, duration_s):
    assert growths_after(600, simulate(random_arrivals(load, duration_s), 1800)) <= 3
