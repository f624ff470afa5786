"""The order in which a queue with keys or priorities delivers, and the repair of its index."""

import itertools
import random

import pytest

from chronosd.broker.keys import GROUP
from chronosd.broker.tasks import consume, finish
from chronosd.broker.tasks.limits import Limit, count_startable
from tests.support.queues.indexed import Indexed


@pytest.fixture
def q(bench):
    return Indexed(bench)


def test_priority_goes_first_then_keys_take_turns_and_within_a_key_the_oldest_starts(q):
    q.add("a1", "a2", "a3", "b1", "_1", "_2", "b2")
    q.add("c1", priority=-1)
    q.add("d1", "d2", priority=100)
    assert q.fetch() == ["d1", "d2", "a1", "b1", "_1", "a2", "b2", "_2", "a3", "c1"]
    assert [q.running[one].flow.key for one in ("a1", "_1")] == ["a", None]
    q.bench.look().check()


def give_back(q, *ids, attempt=b""):
    runs = [finish.Requeued(q.end(task_id).entry, task_id, attempt=attempt) for task_id in ids]
    q.bench.run(finish.requeue(q.queue, runs))


@pytest.mark.parametrize("limit", [{}, {"max_in_flight": 4}])
@pytest.mark.parametrize("count", [1, 3, 100])
def test_a_task_that_is_returned_unstarted_keeps_its_rank_within_its_key(q, limit, count):
    if limit:
        q.limit(**limit)
    ids = [f"a{number}" for number in range(9)]
    q.add(*ids)
    assert q.fetch(4) == ids[:4]
    give_back(q, "a2", "a3")
    give_back(q, "a0", "a1")
    assert q.fetch(2) == ids[:2]
    give_back(q, "a1", "a0")
    q.add("a!", priority=1)
    order = []
    while found := q.fetch(count):
        order += found
        q.done(*found)
    assert (order, q.redis.exists(q.queue.returned)) == (["a!", *ids], 0)
    q.bench.look().check()


def test_a_returned_task_keeps_its_rank_in_a_rebuilt_index_but_not_after_it_has_started(q):
    q.add("a1", "a2", "a3", "a4")
    give_back(q, *q.fetch(2))
    q.maintain()
    q.redis.delete(q.queue.waiting)
    assert q.maintain().is_rebuilt
    assert q.fetch(2) == ["a1", "a2"]
    give_back(q, "a1", attempt=b"{}")
    assert q.drain() == ["a3", "a4", "a1"]


def test_a_returned_task_that_another_version_has_run_is_skipped(q):
    q.add("a1", "a2", "a3")
    give_back(q, *q.fetch(1))
    q.maintain()
    q.redis.rename(q.queue.returned, f"{q.queue.returned}:unknown")
    assert q.drain() == ["a2", "a3", "a1"]
    q.redis.rename(f"{q.queue.returned}:unknown", q.queue.returned)
    q.add("a4")
    assert (q.drain(), q.redis.exists(q.queue.returned)) == (["a4"], 0)


class Model:
    """The rule, one task at a time. `test_bursts` has the model of a queue with costs."""

    def __init__(self):
        self.tasks = {}  # by key: (-priority, arrival, id), sorted
        self.turns = {}  # by key: (-priority of its first task, turn)
        self.clock = itertools.count()

    def add(self, task_id, key, priority):
        self.tasks[key] = sorted([*self.tasks.get(key, ()), (-priority, next(self.clock), task_id)])
        if key not in self.turns or -priority < self.turns[key][0]:
            self.turns[key] = (-priority, next(self.clock))

    def pick(self):
        key = min(self.turns, key=self.turns.get)
        task_id = self.tasks[key].pop(0)[2]
        del self.turns[key]
        if self.tasks[key]:
            self.turns[key] = (self.tasks[key][0][0], next(self.clock))
        return task_id


@pytest.mark.parametrize("seed", range(6))
def test_fetches_of_any_size_deliver_what_the_rule_picks_one_by_one(q, seed):
    chance, model, ids = random.Random(seed), Model(), itertools.count()
    keys = ["", "a", "ab", "é {x}", *(f"k{i}" for i in range(chance.choice([0, 3, 40])))]
    priorities = chance.choice([[0], [0, 0, 0, 1], [-100, -1, 0, 9, 10, 100]])
    for _ in range(120):
        for _ in range(chance.randrange(4)):
            key, priority = chance.choice(keys), chance.choice(priorities)
            batch = [f"t{next(ids)}" for _ in range(chance.choice([1, 1, 2, 12]))]
            q.add(*batch, key=key, priority=priority)
            for task_id in batch:
                model.add(task_id, key, priority)
        q.redis.hsetnx(q.queue.flow, "turn", 0)  # a first task without key or priority makes no index
        count = chance.choice([1, 1, 2, 5, 23])
        expected = [model.pick() for _ in range(count) if model.turns]
        assert q.fetch(count) == expected
        if expected:
            q.done(*expected)


def test_beside_50000_tasks_of_one_key_another_key_starts_within_one_round_of_free_slots(q):
    q.add(*(f"a{i}" for i in range(50_000)))
    q.maintain()
    assert q.fetch(8) == [f"a{i}" for i in range(8)]
    q.add("b1")
    assert q.fetch(2) == ["a8", "b1"]
    q.redis.eval("for i = 0, 49999 do redis.call('UNLINK', ARGV[1] .. 'a' .. i) end", 0, q.queue.task_prefix)


def test_a_fetch_that_is_not_full_says_whether_more_is_to_be_indexed(q):
    q.limit(max_in_flight=1)
    q.add(*(f"a{i}" for i in range(700)), "b1")
    first, second = q.deliver(), q.deliver()
    assert ([task.task_id for task in first.tasks], first.has_more) == (["a0"], True)
    assert ([task.task_id for task in second.tasks], second.has_more) == (["b1"], False)


def test_a_retry_keeps_key_and_priority_and_joins_the_end_of_its_line(q):
    q.add("a1", "a2", priority=5)
    q.add("b1")
    assert q.fetch(1) == ["a1"]
    q.retry("a1")
    assert q.fetch() == ["a2", "a1", "b1"]


def test_an_entry_that_a_blocking_read_has_claimed_is_not_delivered_again(q):
    q.add("a1", "a2")
    entry = q.bench.block("other")
    assert q.fetch() == ["a2"]
    assert [task.task_id for task in q.bench.fetch("other", delivered=[entry])] == ["a1"]


def test_a_blocking_read_does_not_get_indexed_entries(q):
    q.add("a1", "a2")
    delivery = q.deliver(1)
    assert q.bench.run(consume.block([q.queue], "other", 1)) == []
    assert delivery.indexed_to == q.redis.xrevrange(q.queue.stream, count=1)[0][0]


def test_deleted_entries_are_passed_over_in_bounded_steps(q):
    q.add(*(f"a{i}" for i in range(1200)))
    q.maintain()
    q.redis.xtrim(q.queue.stream, 1, approximate=False)
    first = q.deliver(10)
    assert (first.tasks, first.has_more) == ([], True)
    assert q.fetch(10) == ["a1199"]


@pytest.mark.parametrize(
    ("field", "value"),
    [("key", "x\1y"), ("key", "k" * 5000), ("key", b"\xff"), ("priority", "nan"), ("priority", "9" * 400)],
    ids=range(5),
)
def test_a_task_with_a_damaged_field_runs_and_so_do_the_others(q, field, value):
    q.add("a1", "b1", "c1")
    q.redis.hset(q.queue.task("b1"), field, value)
    assert sorted(q.drain()) == ["a1", "b1", "c1"]


def test_an_entry_that_names_no_task_is_delivered_with_its_fields(q):
    q.add("a1")
    q.redis.xadd(q.queue.stream, {"other": "field"})
    first, second = q.deliver().tasks
    assert (first.task_id, second.task_id, second.msg) == ("a1", "", b"other field")


def test_a_batch_of_many_keys_takes_turns_and_leaves_only_its_own_members(q):
    q.limit(max_in_flight=2)
    names = "abcdefghijklmnopqrstuvwxyz"
    q.add(*(f"{name}{i}" for name in names for i in (1, 2, 3)))
    assert q.fetch(26) == [f"{name}1" for name in names]
    assert (q.redis.zcard(q.queue.keys), q.redis.zcard(q.queue.slots)) == (26, 26)
    assert q.fetch() == [f"{name}2" for name in names]
    q.done(*q.running)
    assert q.fetch() == [f"{name}3" for name in names]
    q.done(*q.running)
    assert q.fetch() == []
    assert not q.redis.exists(q.queue.keys, q.queue.slots, q.queue.waiting)


def test_entries_keep_their_order_whatever_the_length_of_their_ids(q):
    ids = ["9-9", "9-10", "10-0", "18446744073709551615-18446744073709551615"]
    q.add(*(f"a{i}" for i in range(4)))
    q.redis.delete(q.queue.stream)
    for i, entry in enumerate(ids):
        q.redis.xadd(q.queue.stream, {"task_id": f"a{i}"}, id=entry)
    q.bench.group()
    assert q.drain() == ["a0", "a1", "a2", "a3"]


def test_the_limits_of_the_queue_apply_to_indexed_tasks(q):
    q.add("a1", "a2", "a3", "b1")
    two, slow = Limit(max_in_flight=2), Limit(interval_us=60e6)
    q.maintain()
    assert q.bench.run(count_startable(q.queue, two)) == 2
    assert q.fetch(limit=two) == ["a1", "b1"]
    assert q.fetch(limit=two) == []
    assert q.fetch(limit=slow) == ["a2"]
    assert q.fetch(limit=slow) == []


DAMAGE = {
    "no waiting": lambda q: q.redis.delete(q.queue.waiting),
    "no keys": lambda q: q.redis.delete(q.queue.keys),
    "no flow": lambda q: q.redis.delete(q.queue.flow),
    "nothing": lambda q: q.redis.delete(*q.index_keys),
    "one key missing": lambda q: q.redis.zrem(q.queue.keys, "b"),
    "one entry missing": lambda q: q.redis.zpopmax(q.queue.waiting),
    "wrong types": lambda q: q.redis.mset(dict.fromkeys(q.index_keys, "x")),
    "foreign member": lambda q: q.redis.zadd(q.queue.waiting, {"x": 0}),
    "group set back": lambda q: q.redis.xgroup_setid(q.queue.stream, GROUP, "0"),
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_a_damaged_index_is_rebuilt_and_each_task_runs_once(q, damage):
    q.add("a1", "a2", "a3", "b1", "b2")
    q.add("c1", priority=-1)
    assert q.fetch(1) == ["a1"]
    assert not q.maintain().is_rebuilt
    DAMAGE[damage](q)
    assert q.maintain().is_rebuilt
    assert not q.maintain().is_rebuilt
    assert q.drain() == ["a2", "b1", "a3", "b2", "c1"]


@pytest.mark.parametrize("field", ["cursor", "turn", "limits"])
def test_a_fetch_copes_with_a_damaged_field_of_the_index(q, field):
    q.add("a1", "a2", "b1")
    q.maintain()
    q.redis.hset(q.queue.flow, field, "{nan")
    assert q.drain() == ["a1", "b1", "a2"]


def test_the_index_is_deleted_when_no_task_needs_it(q):
    q.add("a1", "a2")
    assert q.fetch() == ["a1", "a2"]
    q.done("a1")
    q.retry("a2", 60)
    assert q.maintain() is not None, "the retry has a key"
    assert q.bench.forward().is_indexed
    q.redis.delete(q.queue.retry)
    assert q.maintain() is None
    assert not q.redis.exists(*q.index_keys)
    q.bench.add("plain")
    assert q.maintain() is None, "another daemon has not noticed yet"
    assert not q.bench.forward().is_indexed
    assert q.deliver().indexed_to == b""
    assert "plain" in q.running


def test_a_full_server_still_indexes_and_delivers(fresh_bench):
    q = Indexed(fresh_bench)
    q.add("a1", "a2", "b1")
    q.redis.config_set("maxmemory", 1)
    q.limit(ordered=True, rate_limit="1000/s")
    q.maintain()
    assert q.drain() == ["a1", "b1", "a2"]
