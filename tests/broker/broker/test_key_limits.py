"""What a fetch delivers of a queue with limits per key or kind."""

import random
from collections import Counter

import pytest

from chronosd.broker import server
from chronosd.broker.key_limits import KeyLimit
from chronosd.broker.tasks import consume, finish
from chronosd.broker.tasks.limits import SLACK_S, Limit, count_startable_by_keys
from chronosd.task import State
from tests.support.queues.indexed import Indexed
from tests.support.waiting import wait_until


@pytest.fixture
def q(bench):
    return Indexed(bench)


def test_a_key_at_its_limit_holds_up_no_other_and_tasks_without_a_key_are_exempt(q):
    q.limit(max_in_flight=2)
    q.add("a1", "a2", "a3", "a4", "_1", "_2", "_3")
    q.add("b1", priority=-5)
    assert q.fetch() == ["a1", "_1", "a2", "_2", "_3", "b1"]
    assert q.fetch() == []
    q.done("a2")
    assert q.fetch() == ["a3"]


@pytest.mark.parametrize("limit", [{"max_in_flight": 1}, {"rate_limit": "1/h"}], ids=str)
def test_a_key_returns_from_its_limit_with_the_priority_of_its_first_task(q, limit):
    q.limit(**limit)
    q.add("a1", "a2", priority=10)
    assert q.fetch() == ["a1"]
    q.add("a3")
    q.add("_1", "_2", priority=5)
    assert q.fetch(1) == ["_1"]
    q.done("a1")
    if q.redis.delete(q.queue.key_rate("a")):  # the hour has passed
        q.redis.zadd(q.queue.throttled, {"a": 0}, xx=True)
    assert q.fetch(1) == ["a2"]


def test_a_task_that_waits_for_its_retry_holds_no_slot(q):
    q.limit(max_in_flight=1)
    q.add("a1", "a2")
    assert q.fetch() == ["a1"]
    q.retry("a1", 60)
    assert q.fetch() == ["a2"]


def test_a_slot_is_not_released_while_its_task_runs(q):
    q.limit(max_in_flight=1)
    q.add("a1", "a2")
    assert q.fetch() == ["a1"]
    q.end("a1")  # Redis has refused its end
    assert q.fetch() == []
    assert q.maintain().startable == 0


def test_the_supervisor_frees_a_slot_that_no_worker_names(q):
    q.limit(max_in_flight=1)
    q.add("a1", "a2")
    q.fetch()
    q.bench.done(q.running.pop("a1"))
    assert q.fetch() == []
    assert q.maintain().startable == 1
    assert q.fetch() == ["a2"]


def test_tasks_that_run_when_limits_are_first_stored_count(q):
    q.add("a1", "a2", "a3", "b1")
    assert q.fetch(3) == ["a1", "b1", "a2"]
    q.limit(max_in_flight=2)
    assert q.fetch() == []


def test_a_worker_whose_file_has_limits_gets_nothing_until_they_are_stored(q):
    q.bench.add("plain")
    assert q.fetch(needs_key_limits=True) == []
    q.add("a1", "a2")
    assert q.fetch(needs_key_limits=True) == []
    q.limit(max_in_flight=1)
    assert q.fetch(needs_key_limits=True) == ["plain", "a1"]
    assert q.deliver().has_key_limits, "a worker whose file has none is told"


def test_each_key_has_a_rate_of_its_own(q):
    q.limit(rate_limit="1/h")
    q.add("a1", "a2", "b1", "b2", "_1", "_2")
    assert q.fetch() == ["a1", "b1", "_1", "_2"]
    q.done("a1")
    q.add("a3")
    assert q.fetch() == []
    assert not q.maintain().is_rebuilt
    assert q.redis.zrange(q.queue.throttled, 0, -1) == [b"a", b"b"]
    assert 0 < q.redis.ttl(q.queue.key_rate("a")) <= 3600


def test_a_throttled_key_returns_when_its_rate_allows(q):
    q.limit(rate_limit="40/s")
    q.add(*(f"a{i}" for i in range(16)))
    began = q.bench.run(server.time())
    assert len(q.fetch()) == 1 + 40 * SLACK_S
    wait_until(lambda: q.fetch() and len(q.running) == 16, what="all tasks start")
    assert q.bench.run(server.time()) - began >= 15 / 40 - SLACK_S


def test_an_expired_task_uses_no_rate_and_no_slot(q):
    q.limit(max_in_flight=1, rate_limit="1/h")
    q.add("a1", "a2", "a3", "a4")
    for task_id in ("a1", "a2"):
        q.redis.hset(q.queue.task(task_id), "expires_at", 1000)
    found = [(task.task_id, task.flow.expires_at, bool(task.flow.slot)) for task in q.deliver().tasks]
    assert found == [("a1", 1, False), ("a2", 1, False), ("a3", 0, True)]


def test_an_expired_task_does_not_use_the_rate_of_its_queue(q):
    q.add("a1", "a2", "a3")
    q.redis.hset(q.queue.task("a1"), "expires_at", 1000)
    assert [q.fetch(limit=Limit(interval_us=60e6)) for _ in range(3)] == [["a1"], ["a2"], []]


def test_a_worker_replaces_its_own_tasks_and_shares_other_startable_ones_with_its_siblings(q):
    q.limit(max_in_flight=4)
    q.add(*(f"a{i}" for i in range(100)))
    first = q.deliver(siblings=[0])
    assert (len(first.tasks), first.is_withheld) == (2, True)
    q.done("a0")
    assert q.fetch(siblings=[-50]) == ["a2"]


def test_a_watch_ends_with_the_first_entry_after_a_fetch_and_claims_nothing(q):
    q.limit(max_in_flight=1)
    q.add("a1", "a2")
    after = {q.queue: q.deliver().newest}
    assert q.bench.run(consume.watch(after, 1)) == []
    q.add("b1")
    ((place, entry),) = q.bench.run(consume.watch(after, 1))
    assert q.fetch() == ["b1"]
    assert (place, entry) == (0, q.running["b1"].entry)


# -- ordered ------------------------------------------------------------------------------------------


def test_an_ordered_key_waits_for_the_retry_of_its_task_and_ignores_priorities(q):
    q.limit(ordered=True)
    q.add("a1", "b1")
    q.add("a2", priority=50)
    assert q.fetch() == ["a1", "b1"]
    q.retry("a1", 60)
    assert q.fetch() == []
    assert q.maintain().startable == 0
    q.add("_1", priority=1)
    q.redis.zadd(q.queue.retry, {"a1": 0})
    q.bench.forward(State.RETRY)
    assert q.fetch() == ["_1", "a1"]
    q.done("a1")
    assert q.fetch() == ["a2"]


def test_the_due_retry_of_an_ordered_key_counts_as_startable_although_it_holds_the_slot(q):
    q.limit(ordered=True)
    q.add("a1", "a2")
    assert q.fetch() == ["a1"]
    q.retry("a1", 60)
    q.redis.zadd(q.queue.retry, {"a1": 0})
    q.bench.forward(State.RETRY)
    q.maintain()
    assert q.bench.run(count_startable_by_keys(q.queue)) == len(q.fetch()) == 1


def test_a_requeued_task_keeps_its_place_in_an_ordered_key_even_if_the_index_is_rebuilt(q):
    q.limit(ordered=True)
    q.add("a1", "a2")
    q.fetch()
    q.bench.run(finish.requeue(q.queue, [finish.Requeued(q.end("a1").entry, "a1")]))
    q.limit(ordered=True, rate_limit="1000/s")
    assert q.drain() == ["a1", "a2"]
    assert not q.redis.exists(q.queue.slots)


@pytest.mark.parametrize("end", ["archived", "deleted"])
def test_a_dead_letter_or_a_deleted_task_does_not_block_its_ordered_key(q, end):
    q.limit(ordered=True)
    q.add("a1", "a2")
    q.fetch()
    if end == "archived":
        q.bench.run(finish.archive(q.queue, [finish.Archived(q.end("a1").entry, "a1", None)]))
    else:
        q.retry("a1", 60)
        assert q.fetch() == []
        q.redis.delete(q.queue.retry, q.queue.task("a1"))
        q.maintain()
    assert q.fetch() == ["a2"]


def test_a_burst_does_not_wait_for_tasks_behind_a_retry_that_is_not_due(q):
    q.limit(ordered=True)
    q.add("a1", "a2", "b1")
    q.fetch()
    q.retry("a1", 3600)
    q.fetch()
    assert q.bench.run(server.backlog(q.queue)) == 2, "b1 runs"
    q.done("b1")
    q.fetch()
    assert q.bench.run(server.backlog(q.queue)) == 0


# -- per kind -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["pdf:render", 'a "b" <c> \\ é'])
def test_a_listed_kind_is_limited_whatever_the_keys_and_others_are_not(q, kind):
    q.limit({kind: KeyLimit(max_in_flight=1)})
    q.add("a1", "b1", "_1", kind=kind)
    q.add("c1", "c2")
    assert q.fetch() == ["a1", "c1", "c2"]
    assert q.running["a1"].flow.key == "a"
    q.done("a1")
    assert q.fetch() == ["b1"]


# -- all together -------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(4))
def test_under_random_moves_no_key_exceeds_its_limit_and_none_waits_below_it(q, seed):
    chance, is_ordered = random.Random(seed), seed % 2 == 0
    most = 1 if is_ordered else 2
    q.limit(**({"ordered": True} if is_ordered else {"max_in_flight": most}))
    unfinished = {key: [] for key in "abcdef"}
    for step in range(300):
        key, move = chance.choice("abcdef"), chance.random()
        if move < 0.3:
            unfinished[key].append(f"{key}{step}")
            q.add(unfinished[key][-1], priority=chance.choice([0, 0, 3]))
        elif move < 0.7 and q.running:
            task_id = chance.choice(sorted(q.running))
            if move < 0.45:
                q.retry(task_id)
            else:
                q.done(task_id)
                unfinished[task_id[0]].remove(task_id)
        elif move < 0.75:
            assert not q.maintain().is_rebuilt
        elif move < 0.78:
            q.redis.hdel(q.queue.flow, "cursor")
        else:
            count = chance.choice([1, 3, 20])
            started = q.fetch(count)
            running = Counter(task_id[0] for task_id in q.running)
            assert max(running.values(), default=0) <= most
            if is_ordered:
                assert all(task_id == unfinished[task_id[0]][0] for task_id in started)
            if len(started) < count:
                assert running == +Counter({key: min(len(ids), most) for key, ids in unfinished.items()})
    q.bench.look().check()
