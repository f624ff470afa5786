"""A poll costs one plain command for a queue in which nothing waits."""

from itertools import count

import pytest

from chronosd.broker.tasks.maintenance import Forwarded
from chronosd.supervisor.maintenance.forwarder import Forwarder
from tests.support.queues.passes import run_pass

NOTHING = Forwarded(0, 0, None)


@pytest.fixture
def asleep():
    return set()


@pytest.fixture
def poll(runner, ns, asleep):
    """Polls the queues a and b, which an earlier poll has found vacant."""
    forwarder = Forwarder([ns.queue("a"), ns.queue("b")], 0.1, count().__next__, sleeps=asleep.__contains__)
    run_pass(runner, forwarder)
    return lambda: run_pass(runner, forwarder)


def test_a_queue_is_tested_only_while_it_is_vacant(poll, redis, ns):
    assert poll()[1] == [False, False]
    redis.zadd(ns.queue("a").retry, {"gone": 0})
    assert poll()[1] == [True, False, NOTHING, Forwarded(0, 1, None)]
    assert poll()[1] == [NOTHING, NOTHING, False]
    assert poll()[1] == [False, False]


@pytest.mark.parametrize(
    "key", ["scheduled", "flow", "waiting", "overrides", "due", "failed", "workflows", "unreported"]
)
def test_the_next_poll_reports_any_work_in_a_vacant_queue(poll, redis, ns, key):
    redis.zadd(getattr(ns.queue("a"), key), {"t": 0})
    *tests, scheduled, _ = poll()[1]
    assert tests == [True, False]
    assert scheduled != NOTHING


@pytest.mark.parametrize("names", ["a", "ab"])
def test_a_queue_that_has_woken_is_visited_without_a_test(poll, asleep, names):
    asleep.update(names)
    poll()
    asleep.remove("a")
    assert poll()[1][:2] == [NOTHING, NOTHING]


def test_a_broken_queue_does_not_slow_the_polls_of_a_vacant_one(poll, redis, ns):
    redis.mset(dict.fromkeys([ns.queue("a").scheduled, ns.queue("a").retry], "of the wrong type"))
    for result, _ in (poll(), poll()):
        assert (result.has_progress, list(result.errors)) == (True, ["a"])
