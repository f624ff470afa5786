"""How long a worker waits until it can run a task alone, and how often."""

import math

import pytest

from chronosd.worker.state.isolation import FIRST_WAIT_S, MAX_REMEMBERED, IsolationWaits


def test_each_wait_that_times_out_is_twice_as_long_as_the_one_before() -> None:
    waits = IsolationWaits()
    assert [waits.timed_out("t", 0.0) for _ in range(12)] == [FIRST_WAIT_S * 2**n for n in range(12)]
    assert waits.wait_s("other") == FIRST_WAIT_S


def test_one_that_has_started_is_waited_for_as_at_first() -> None:
    waits = IsolationWaits()
    for _ in range(3):
        waits.timed_out("t", 0.0)
    waits.started("t", 1.0, 0.0)
    waits.started("never put off", 0.0, 0.0)
    assert waits.wait_s("t") == FIRST_WAIT_S


@pytest.mark.parametrize("tasks", [1, 2, 20])
def test_waiting_costs_at_most_half_of_the_time_and_every_task_starts_in_the_end(tasks: int) -> None:
    """Twenty suspects that took turns at waiting would have kept their worker from fetching all the time."""
    waits, longest_s = IsolationWaits(), 600.0
    due = {f"t{n}": 0.0 for n in range(tasks)}
    now = waited_s = 0.0
    while due:
        task_id = min(due, key=lambda one: due[one])
        now = max(now, due.pop(task_id))
        put_off_s = waits.cooldown_s(now)
        if not put_off_s:
            wait_s = waits.wait_s(task_id)
            assert waited_s <= now / 2, "it has rested for as long as it had waited"
            lasted_s = min(wait_s, longest_s)  # by then all that ran beside it has ended
            now += lasted_s
            waited_s += lasted_s
            if wait_s >= longest_s:
                waits.started(task_id, lasted_s, now)
                continue
            put_off_s = waits.timed_out(task_id, now)
        due[task_id] = now + put_off_s


def test_while_it_rests_a_task_is_put_off_for_a_first_wait_at_most_so_that_others_can_have_it() -> None:
    waits = IsolationWaits()
    assert waits.cooldown_s(100.0) == 0
    while waits.timed_out("t", 100.0) < 60:
        pass
    long_s = waits.wait_s("t") / 2
    assert waits.cooldown_s(100.0) == FIRST_WAIT_S
    assert math.isclose(waits.cooldown_s(100.0 + long_s - 1), 1)
    waits.started("found the worker idle", 0.0, 101.0)
    assert waits.cooldown_s(102.0) == FIRST_WAIT_S, "it rests on"
    assert waits.cooldown_s(100.0 + long_s) == 0


def test_of_too_many_tasks_the_one_put_off_longest_ago_is_forgotten() -> None:
    waits = IsolationWaits()
    for number in range(MAX_REMEMBERED):
        waits.timed_out(f"t{number}", 0.0)
    waits.timed_out("t0", 0.0)
    waits.timed_out("one more", 0.0)
    assert waits.wait_s("t1") == FIRST_WAIT_S
    assert waits.wait_s("t2") == 2 * FIRST_WAIT_S
    assert waits.wait_s("t0") == 4 * FIRST_WAIT_S
