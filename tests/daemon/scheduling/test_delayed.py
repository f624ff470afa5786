"""Delayed tasks: at their time, never before; however many are due at once, the daemon hears its signals."""

import random
import statistics
import time
from collections import Counter

import pytest

from chronosd import Client
from chronosd.task import State
from tests.support.daemons.daemon import MakeDaemon
from tests.support.processes import paused
from tests.support.queues.queue_view import QueueView
from tests.support.waiting import PROMPT_S, wait_until

MARK = """
    from tests.support.apps.ledger import Ledger

    ledger = Ledger.of_environment()

    async def mark(task):
        ledger.write("start", task.id, task.attempt)
"""


def test_five_hundred_tasks_with_random_delays_start_when_they_are_due_and_none_before(
    daemon: MakeDaemon, client: Client, queue: QueueView
) -> None:
    one = daemon(workers=2, concurrency=16).start()
    tasks = [("count", {}, {"delay": random.uniform(0.2, 5)}) for _ in range(500)]
    with paused(one.pid):  # none is forwarded before its score is read
        ids = [info.id for info in client.enqueue_many(tasks)]
        due_at = {
            task_id.decode(): score
            for task_id, score in queue.redis.zrange(queue.keys.scheduled, 0, -1, withscores=True)
        }
    assert set(due_at) == set(ids)
    queue.wait_finished()
    assert one.ledger.ends() == Counter(ids)
    offset_s = time.time() - time.monotonic()
    late_ms = sorted(
        (entry.at_ns / 1e9 + offset_s - due_at[entry.id]) * 1000 for entry in one.ledger.entries("start")
    )
    print(f"late by {late_ms[250]:.1f} ms (p50), {late_ms[495]:.1f} ms (p99), {late_ms[-1]:.1f} ms (most)")
    assert late_ms[0] > -1, "early, beyond what reading two clocks explains"
    assert late_ms[-1] < PROMPT_S * 1000, "they have waited for the sweep of sleeping queues"
    in_order_of_start = [due_at[entry.id] for entry in one.ledger.entries("start")]
    assert statistics.correlation(in_order_of_start, sorted(in_order_of_start)) > 0.5
    assert one.stop() == 0


@pytest.mark.slow
def test_a_hundred_thousand_tasks_due_at_once_drain_and_sigterm_is_heard_meanwhile(
    daemon: MakeDaemon, client: Client, queue: QueueView
) -> None:
    one = daemon(
        workers=2,
        concurrency=64,
        handlers=MARK,
        config={"handlers": {"mark": "handlers:mark"}},
        log={"level": "info", "format": "json"},
    )
    ids: set[str] = set()
    for _ in range(10):
        ids |= {info.id for info in client.enqueue_many([("mark", {}, {"delay": "1h"})] * 10_000)}
    # all due at once, as after an outage: each score is halved
    queue.redis.zunionstore(queue.keys.scheduled, {queue.keys.scheduled: 0.5})
    assert queue.size(State.SCHEDULED) == 100_000
    began_at = time.monotonic()
    one.start()
    wait_until(lambda: queue.size(State.SCHEDULED) < 60_000, what="a drain half done")
    asked_at = time.monotonic()
    assert one.stop() == 0
    took_s = time.monotonic() - asked_at
    assert took_s < PROMPT_S, f"SIGTERM was served after {took_s:.1f} s"
    assert queue.size(State.SCHEDULED) > 0, "the stop came too late to prove anything"
    assert queue.pending() == 0
    print(f"stopped in {took_s * 1000:.0f} ms with {queue.size(State.SCHEDULED)} still scheduled")

    one.start()
    queue.wait_finished()
    print(f"drained within {time.monotonic() - began_at:.1f} s")
    starts = one.ledger.starts()
    assert set(starts) == ids
    assert sum(starts.values()) == 100_000, "each once"
    assert queue.bodies() == set()
    assert one.stop() == 0
