"""Which sleeping queues an idle worker asks."""

from unittest.mock import Mock

import pytest

from chronosd.worker.blocking import POLL_S, _begin_reads
from chronosd.worker.pick import ORDER_S, Picker


def asked(picker: Picker, now: float, *, is_idle: bool = True) -> set[int]:
    return {queue for queue, _ in picker.divide(10, now, is_idle=is_idle)}


@pytest.fixture
def picker() -> Picker:
    """Of three empty queues, the first two sleep and have been asked once more."""
    picker = Picker([3, 2, 1], strict=True)
    for queue in range(3):
        picker.report(queue, 1, 0)
    picker.note_sleep({0, 1}, 1, 0.0)
    assert asked(picker, 0.0) == {0, 1, 2}
    return picker


def test_sleeping_queues_are_skipped_until_the_order_expires(picker):
    assert asked(picker, 1.0) == {2}
    assert picker.awake([0, 1, 2], 1.0) == [2]
    assert asked(picker, ORDER_S) == {0, 1, 2}
    assert picker.awake([0, 1, 2], ORDER_S) == [0, 1, 2]


def test_a_busy_worker_asks_sleeping_queues_so_that_priorities_do_not_wait_for_a_notification(picker):
    assert asked(picker, 1.0, is_idle=False) == {0, 1, 2}
    picker.note_non_empty(2)
    assert asked(picker, 1.1) == {0, 1, 2}


def test_a_queue_that_was_awake_between_two_cycles_is_asked_once(picker):
    assert picker.note_sleep({1}, 2, 0.1)
    assert not picker.note_sleep({0, 1}, 3, 0.2)
    assert asked(picker, 0.3) == {0, 2}
    assert asked(picker, 0.4) == {2}


def test_all_queues_are_asked_once_after_a_lost_order(picker):
    picker.note_sleep({0, 1}, 3, 0.1)
    assert asked(picker, 0.2) == {0, 1, 2}
    assert asked(picker, 0.3) == {2}


def test_a_lost_order_ends_the_wait_of_an_idle_worker(picker):
    assert picker.note_sleep({0, 1}, 3, 0.1)


@pytest.mark.parametrize("strict", [False, True])
def test_polls_reach_every_queue_with_one_free_slot(strict):
    picker = Picker([2] * 20 + [1] * 20, strict=strict)
    for queue in range(40):
        picker.report(queue, 1, 0)
    picker.is_polling = True
    assert [picker.divide(1, poll * POLL_S) for poll in range(80)] == [
        [(queue, 1)] for queue in range(40)
    ] * 2


def test_the_limits_of_keys_are_checked_every_second_and_once_after_falling_asleep():
    picker = Picker([3, 2, 1])
    for queue in range(3):
        picker.report(queue, 1, 0)
    picker.note_sleep({2}, 1, 0.0)
    for now, checked in ((0.0, [0, 1, 2]), (0.5, []), (1.0, [0, 1])):
        assert picker.divide(1, now, is_idle=True) == [(0, 1)]
        assert picker.due_checks(now) == checked


def test_queues_are_not_asked_during_or_just_after_a_blocking_read():
    picker = Picker([1, 1, 1])
    for queue in range(3):
        picker.report(queue, 1, 0)
    picker.note_read([0], 5.0)
    picker.note_read([1], float("inf"))
    assert asked(picker, 5.01) == {2}
    assert asked(picker, 6.0) == {0, 2}
    picker.distrust_reads()
    assert asked(picker, 7.0) == {0, 1, 2}


def test_strict_priority_asks_heavier_queues_even_just_after_a_read(picker):
    picker.note_read([0, 1, 2], 1.0)
    assert asked(picker, 1.0) == set()
    picker.note_non_empty(2)
    assert asked(picker, 1.0) == {0, 1, 2}


def test_a_sleeping_queue_that_has_delivered_a_task_is_asked_until_the_next_order(picker):
    """A worker that leaves a part of a burst to its siblings polls, and has no blocking read."""
    picker.note_non_empty(0)
    picker.report(0, 5, 1)
    assert [asked(picker, 0.1), asked(picker, 0.2)] == [{0, 2}, {0, 2}]
    picker.note_sleep({0, 1}, 2, 0.3)
    assert [asked(picker, 0.4), asked(picker, 0.5)] == [{0, 2}, {2}]


def test_sleeping_queues_are_polled_while_the_blocking_read_fails(picker):
    worker = Mock(picker=picker, excluded_queues=(), controls=Mock(unlimited={0, 1, 2}, key_limited=()))
    worker.connections = Mock(blocking=[None], blocking_reads={})
    worker.redis.target.is_cluster, worker.failures.is_in_backoff.return_value = False, True
    assert not _begin_reads(worker, ())
    assert asked(picker, 1.0) == {0, 1, 2}
