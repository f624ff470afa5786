"""An operation on a few pending tasks finds all of them, and does not read the rest of the backlog."""

import random

import pytest

from chronosd import Group
from chronosd.broker.key_limits import KeyLimit
from chronosd.broker.tasks import finish
from chronosd.inspector.operations import list_tasks
from chronosd.task import State
from tests.support.queues.indexed import Indexed
from tests.support.servers.monitor import Monitor

PER_KIND = {"rare": KeyLimit(max_in_flight=5)}


@pytest.fixture
def queue(bench):
    return Indexed(bench)


def ids(key, count, start=0):
    return [f"{key}{n}" for n in range(start, start + count)]


def all_pages(read, **options):
    found, after = [], ""
    while True:
        page = read("q", "pending", after=after, **options)
        found += [task.id for task in page.tasks]
        if not (after := page.next):
            return found


@pytest.mark.parametrize("only", [{"key": "a"}, {"kind": "rare"}], ids=["key", "per_kind"])
def test_the_index_spares_reading_other_tasks(queue, inspector, redis_url, only):
    if "kind" in only:
        queue.limit(PER_KIND)
    for n in range(10):
        queue.add(f"a{n}", kind="rare", priority=n % 2)
        queue.add(*ids("b", 300, 300 * n))
    queue.maintain()
    queue.add("a10", kind="rare")  # not yet indexed
    with Monitor(redis_url.removeprefix("unix://")) as seen:
        assert all_pages(inspector.list_tasks, **only) == ids("a", 11)
        assert all_pages(inspector.search_tasks, **only) == ids("a", 11)[::-1]
        assert inspector.count_tasks("q", **only).total == inspector.purge("q", **only).moved == 11
    assert len(seen.commands) < 700
    assert inspector.queue_stats("q").pending == 3000


def test_a_page_of_a_large_key_costs_only_that_page(queue, inspector, redis_url):
    queue.add(*ids("b", 1000), *ids("a", 3000))
    queue.maintain()
    with Monitor(redis_url.removeprefix("unix://")) as seen:
        assert [task.id for task in inspector.list_tasks("q", "pending", limit=5, key="a").tasks] == ids(
            "a", 5
        )
    assert len(seen.commands) < 60
    assert inspector.purge("q", key="a").moved == 3000


@pytest.mark.parametrize(
    "index", ["none", "behind", "ordered", "per_kind", "rebuilding", "incomplete", "no zset"]
)
def test_a_filter_finds_the_same_tasks_whatever_the_state_of_the_index(queue, inspector, index):
    choose = random.Random(1)
    if index in ("ordered", "per_kind"):
        queue.limit(**{index: index == "ordered" or PER_KIND})
    for n in range(80):
        kind, priority = choose.choice(["rare", "other"]), choose.choice([-100, 0, 0, 7, 100])
        queue.add(f"t{n}", key=choose.choice(["a", "a", "ab", ""]), kind=kind, priority=priority)
        if n == 30:
            queue.add(*ids("b", 2100))  # more than two calls pass over
        if n == 60 and index != "none":
            queue.maintain()
            queue.fetch(3)
    queue.redis.xdel(queue.queue.stream, inspector.list_tasks("q", "pending", key="a").tasks[0].entry)
    if index == "rebuilding":
        queue.limit(PER_KIND)
    elif index == "incomplete":
        queue.redis.zremrangebylex(queue.queue.waiting, "[a", "[ab")
    elif index == "no zset":
        queue.redis.set(queue.queue.waiting, "")
    tasks = list(list_tasks(inspector, "q", State.PENDING))
    for only in ({"kind": "rare"}, {"kind": "other"}, {"key": "a", "kind": "rare"}, {"key": "a"}):
        expected = [task.id for task in tasks if all(getattr(task, name) == only[name] for name in only)]
        assert all_pages(inspector.list_tasks, limit=7, **only) == expected
        assert all_pages(inspector.search_tasks, limit=20, within_s=0, **only) == expected[::-1]
    assert inspector.count_tasks("q", key="a").total == inspector.purge("q", key="a").moved == len(expected)


def test_cancelled_members_of_a_large_group_are_no_longer_pending(client, inspector):
    group = Group()
    for n in range(2500):
        group.add("k", n, queue="q")
    info = client.enqueue_group(group.on_complete("done", queue="q"))
    client.cancel(f"{info.id}:m2499")
    assert inspector.queue_stats("q").pending == 2499
    client.cancel_workflow(info.id)
    assert inspector.queue_stats("q").pending == 0


@pytest.mark.parametrize("way", ["due", "run", "requeued"])
def test_a_deleted_task_that_entered_the_stream_later_is_no_longer_pending(bench, inspector, way):
    run = bench.take()
    if way == "requeued":
        bench.run(finish.requeue(bench.queue, [finish.Requeued(run.entry, "a")]))
    else:
        bench.run(finish.retry(bench.queue, [finish.Retried(run.entry, "a", bench.stored(), 60)]))
        bench.redis.zadd(bench.queue.retry, {"a": 1})
        assert bench.forward(State.RETRY).moved if way == "due" else inspector.run_task("a", "q")
    bench.redis.hdel(bench.queue.task("a"), "enqueued_at")  # no search finds it, as behind a long backlog
    inspector.delete_task("a", "q")
    assert inspector.queue_stats("q").pending == 0
