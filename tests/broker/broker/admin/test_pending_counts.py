"""The number of pending tasks is right after deletions, which mislead the server's own count."""

import random

import pytest

from chronosd import Inspector
from chronosd.broker.admin.actions import delete_task
from chronosd.broker.admin.consumers import queue_details
from tests.support.waiting import LONG_S


def assert_pending(bench, count):
    found = bench.runner.drive(queue_details(bench.queue))
    assert found.stats.pending == count
    assert found.lag in (count, None)


def test_a_purged_queue_counts_only_what_is_enqueued_afterwards(bench, bench_url):
    bench.done(bench.take("first"))
    bench.add("a", "b", "c")
    with Inspector(bench_url, namespace=bench.namespace.prefix, timeout=LONG_S) as inspector:
        inspector.purge("q")
    assert_pending(bench, 0)
    bench.add("d")
    assert_pending(bench, 1)


@pytest.mark.parametrize("seed", range(5))
def test_the_count_is_right_after_any_order_of_operations(bench, seed):
    choose = random.Random(seed)
    bench.group()
    waiting, running = [], []
    for number in range(200):
        action = choose.choice(["add", "add", "fetch", "finish", "delete"])
        if action == "add":
            waiting.append(str(number))
            bench.add(waiting[-1])
        elif action == "fetch":
            running += bench.fetch(count=1)
            del waiting[:1]
        elif action == "finish" and running:
            bench.done(running.pop(choose.randrange(len(running))))
        elif action == "delete" and waiting:
            bench.runner.drive(delete_task(bench.queue, waiting.pop(choose.randrange(len(waiting)))))
        assert_pending(bench, len(waiting))
