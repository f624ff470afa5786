"""The tasks of a key keep their order when they are archived or due together, and when they are run again."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from chronosd import Client, State
from chronosd.broker.tasks import finish
from chronosd.cli.main import main
from tests.support.queues.go import Go
from tests.support.queues.indexed import Indexed
from tests.support.waiting import LONG_S

IDS = [f"a{number:03}" for number in range(450, 0, -1)]
"""More than two pages, and Redis would sort them the other way round."""


@pytest.fixture
def q(bench):
    bench.redis.sadd(bench.namespace.queues, "q")
    return Indexed(bench)


def archive(q, ids):
    """In one call, as a worker's cycle does."""
    moves = [finish.Archived(q.end(task_id).entry, task_id, q.bench.stored(task_id)) for task_id in ids]
    q.bench.run(finish.archive(q.queue, moves))


@pytest.mark.parametrize("how", ["command", "inspector", "in parts"])
def test_tasks_that_were_archived_together_are_all_run_in_order(q, inspector, bench_url, how):
    q.add(*IDS)
    archive(q, q.fetch(500))
    if how == "command":
        server = ["--redis", bench_url, "--namespace", q.bench.namespace.prefix]
        assert main(["task", "run-all", "q", *server]) == 0
    elif how == "inspector":
        inspector.run_all("q")
    else:
        assert [inspector.run_all("q", limit=150).moved for _ in range(3)] == [150] * 3
    assert q.bench.look().waiting == IDS


def test_no_two_workers_have_expired_tasks_of_one_ordered_key(q, inspector):
    """They would archive them in any order."""
    q.limit(ordered=True)
    q.add(*IDS[:5], expires_at_ms=1000)
    q.add("a-live", "b-live")
    assert q.fetch() == [IDS[0], "b-live"]
    for task_id, following in zip(IDS[:5], [*IDS[1:5], "a-live"], strict=True):
        assert q.fetch() == []
        archive(q, [task_id])
        assert q.fetch() == [following]
    q.done("a-live")
    inspector.run_all("q", include_decisions=True)
    assert q.drain() == IDS[:5]


def test_a_selection_is_run_in_the_order_of_its_key_not_of_the_listing(q, inspector):
    q.add(*IDS[:50])
    archive(q, q.fetch())
    newest_first = [task.id for task in inspector.search_tasks("q", "archived", within_s=60).tasks]
    assert newest_first == IDS[:50][::-1]
    assert list(inspector.run_tasks("q", newest_first)) == newest_first
    assert q.bench.look().waiting == IDS[:50]


def test_a_selection_of_several_states_is_run_in_order(q, inspector):
    q.add("a3", "a2", "a1")
    go = Go(q.bench)
    completed, archived, kept_briefly = go.dequeue()
    go.complete(completed[0], replace(completed[1], retention=7200))
    go.archive(*archived)
    go.complete(kept_briefly[0], replace(kept_briefly[1], retention=60))
    q.redis.zincrby(q.queue.completed, -100, "a3")
    q.redis.zincrby(q.queue.archived, -50, "a2")
    inspector.run_tasks("q", ["a1", "a2", "a3"])
    assert q.bench.look().waiting == ["a3", "a2", "a1"]


def test_a_selection_without_keys_is_run_in_the_given_order(q, inspector):
    q.add("_1", "_2", "_3", priority=1)
    archive(q, q.fetch())
    inspector.run_tasks("q", ["_2", "_3", "_1"])
    assert q.bench.look().waiting == ["_2", "_3", "_1"]


@pytest.mark.parametrize("is_selected", [False, True])
def test_dead_letters_with_one_score_are_run_in_the_order_of_their_calls(q, inspector, is_selected):
    """As chronos-go and earlier releases have stored them."""
    q.add(*IDS[:20])
    archive(q, q.fetch())
    q.redis.zadd(q.queue.archived, dict.fromkeys(IDS[:20], 1_700_000_000))
    for place, task_id in enumerate(IDS[:20]):
        q.redis.hset(q.queue.task(task_id), "enqueued_at", 1_600_000_000_000 + place)
    inspector.run_tasks("q", sorted(IDS[:20])) if is_selected else inspector.run_all("q")
    assert q.bench.look().waiting == IDS[:20]


def test_tasks_with_the_same_at_are_due_in_order_and_before_those_of_the_next_millisecond(bench, bench_url):
    at = datetime(2100, 1, 1, tzinfo=UTC)
    with Client(bench_url, namespace=bench.namespace.prefix, timeout=LONG_S) as client:
        later = client.enqueue("k", queue="q", key="a", at=at + timedelta(milliseconds=1))
        first = client.enqueue("k", queue="q", key="a", at=at)
        others = client.enqueue_many([("k", {}, {"queue": "q", "key": "a", "at": at})] * 1100)
    due = list(bench.look().sets[State.SCHEDULED])
    assert due[:999] == [info.id for info in (first, *others[:998])]
    assert due[-1] == later.id
