"""The pace of waiting calls, on a simulated clock."""

import heapq

import pytest

from chronosd.client.polling import Pace, PollBudget


def polls(seconds, *, callers=1, commands=1, budget=None):
    """The instants of the polls, up to the first at or after ``seconds``, of callers that begin together."""
    pace = Pace(0.0, budget=budget or PollBudget())
    due, instants = [0.0] * callers, []
    while (now := due[0]) < seconds:
        instants.append(heapq.heapreplace(due, now + pace.pause_s(commands, now)))
    return [*instants, now]


@pytest.mark.parametrize(("task_s", "delay_s"), [(0.012, 0.005), (0.7, 0.035), (3, 0.15), (600, 0.25)])
def test_the_delay_is_in_proportion_to_the_time_waited(task_s, delay_s):
    assert polls(task_s)[-1] - task_s <= delay_s


def test_a_long_wait_polls_four_times_a_second():
    assert len(polls(70)) - len(polls(10)) == 4 * 60


def test_a_crowd_polls_less_often_than_a_single_caller():
    assert len(polls(1)) > 60
    assert len(polls(1, callers=50)) < 1_200
    assert len(polls(1, callers=1_000)) < 14 * 1_000


def test_a_poll_of_many_commands_is_repeated_less_often():
    assert len(polls(1, commands=500)) < 15


def test_a_crowd_holds_up_neither_a_brief_wait_nor_later_ones():
    budget = PollBudget()
    polls(10, callers=1_000, budget=budget)
    assert Pace(10, budget=budget).pause_s(1, now=10) == 0.005
    assert Pace(10, budget=budget).pause_s(1, now=11) == 0.05
