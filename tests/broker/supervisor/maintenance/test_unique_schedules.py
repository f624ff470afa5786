"""A unique schedule skips occurrences while its previous task has not ended."""

from dataclasses import replace

import pytest

from chronosd import Client, DuplicateTask
from chronosd.broker.admin.timetable import run_now
from chronosd.broker.tasks.options import TaskOptions
from tests.support.queues.schedules import KIND, look, make, shoot
from tests.support.waiting import LONG_S

UNIQUE = replace(make(), declared=TaskOptions(max_retry=0, unique_ms=3_600_000))


@pytest.mark.parametrize("has_lock_expired", [False, True])
def test_occurrences_are_skipped_until_the_previous_task_has_ended(bench, has_lock_expired):
    bench.group()
    assert shoot(bench, UNIQUE, 1).word == "fired"
    if has_lock_expired:
        assert bench.redis.delete(UNIQUE.lock(bench.queue))
    for trigger in (2, 3):
        found = shoot(bench, UNIQUE, trigger)
        assert (found.word, found.mark, found.holder) == ("skipped", trigger, UNIQUE.task_id(1))
    bench.done(*bench.fetch())
    assert [shoot(bench, UNIQUE, trigger).word for trigger in (3, 4)] == ["old", "fired"]
    assert bench.look().waiting == [UNIQUE.task_id(4)]


def test_the_lock_is_shared_with_clients_and_manual_runs(bench, bench_url):
    look(bench, UNIQUE, known=0)
    with Client(bench_url, namespace=bench.namespace.prefix, timeout=LONG_S) as client:
        first = client.enqueue(KIND, queue="q", unique="1h")
        assert shoot(bench, UNIQUE, 1).holder == first.id
        with pytest.raises(DuplicateTask, match="schedule tick is unique"):
            bench.runner.drive(run_now(bench.namespace, make()))
        client.cancel(first.id)
        assert bench.stored(bench.runner.drive(run_now(bench.namespace, make()))).max_retry == 0
        with pytest.raises(DuplicateTask):
            client.enqueue(KIND, queue="q", unique="1h")
