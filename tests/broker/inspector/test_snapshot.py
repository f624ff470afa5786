"""Counting the tasks of a bulk action, in queues of several pages that change meanwhile."""

import pytest

from chronosd import Client
from chronosd.inspector.inspector import Snapshot
from tests.support.waiting import LONG_S, wait_until

DUE_AT = 4_000_000_000


@pytest.fixture
def schedule(bench_url, namespace):
    with Client(bench_url, namespace=namespace, timeout=LONG_S) as client:
        yield lambda kind, count, at=DUE_AT: client.enqueue_many(
            [(kind, {}, {"queue": "q", "at": at})] * count
        )


def test_tasks_that_are_due_at_the_same_time_are_all_counted_and_deleted(inspector, schedule):
    schedule("keep", 450)
    schedule("drop", 450)
    count = inspector.count_tasks("q", kind="drop")
    schedule("drop", 50)
    among = Snapshot.decode(count.snapshot.encode())
    assert (count.total, count.is_exact, among) == (450, True, count.snapshot)
    assert inspector.purge("q", kind="drop", among=among).moved == 450
    assert inspector.queue_stats("q").scheduled == 500


def test_no_counted_task_is_skipped_when_others_leave_the_set_during_the_purge(inspector, schedule):
    schedule("counted", 300)
    count = inspector.count_tasks("q")
    later = [task.id for task in schedule("later", 150, DUE_AT - 1)]
    done = inspector.purge(
        "q", ["scheduled"], among=count.snapshot, on_page=lambda _: inspector.run_tasks("q", later)
    )
    assert (done.moved, inspector.queue_stats("q").pending) == (300, 150)


@pytest.mark.parametrize("limit", [{"most_ids": 100}, {"within_s": 0, "kind": "k"}])
def test_a_count_that_reaches_a_limit_says_so_and_still_spares_new_tasks(inspector, schedule, limit):
    schedule("k", 250)
    count = inspector.count_tasks("q", **limit)
    assert not count.is_exact
    wait_until(lambda: inspector.server_time() > count.snapshot.at + 0.001)
    schedule("k", 50)
    assert inspector.purge("q", among=Snapshot.decode(count.snapshot.encode())).moved == 250


@pytest.mark.parametrize("text", ["x", "1:x", "1:0-0:a"])
def test_a_damaged_snapshot_is_refused(text):
    with pytest.raises(ValueError, match="start the action again"):
        Snapshot.decode(text)
