"""The pause of a kind, and how it is kept apart from holds; holds and pauses of very many keys."""

import itertools
import random
from contextlib import closing

import pytest

from chronosd import Client, State
from chronosd.broker import server
from chronosd.broker.admin.inspect import queue_stats
from chronosd.broker.connection.sync_runner import SyncRunner
from chronosd.broker.key_limits import KeyLimit
from chronosd.broker.keys import Namespace
from chronosd.broker.tasks import enqueue
from chronosd.broker.tasks.holds import (
    count_paused,
    end_holds,
    first_hold_end,
    hold_scope,
    hold_tasks,
    pause_kind,
)
from chronosd.broker.tasks.index import drop_index, has_key_limits
from chronosd.broker.tasks.limits import count_startable_by_keys
from chronosd.broker.tasks.next_work import next_work
from chronosd.broker.tasks.options import Flow
from chronosd.config.schema import JanitorConfig
from chronosd.errors import ChronosError, InvalidTask
from tests.support.queues.indexed import Indexed
from tests.support.servers.monitor import Monitor
from tests.support.servers.plain_client import connect
from tests.support.waiting import LONG_S, wait_until

MANY = 2500
"""More keys than two parts of any script cover."""


@pytest.fixture
def q(bench):
    return Indexed(bench)


def stats(q):
    return q.bench.runner.drive(queue_stats(q.queue))


def held(q):
    found = stats(q)
    return found.holds, [hold.held for hold in found.longest_holds]


def add_many_keys(q, kind="crm"):
    tasks = [q.bench.new(f"{kind}{n}", kind=kind)._replace(flow=Flow(key=f"k{n}")) for n in range(MANY)]
    for part in itertools.batched(tasks, 500, strict=False):
        q.bench.run(enqueue.enqueue(q.queue, part))


def hold_keys(q, keys, duration_s=600):
    def all_of_them():
        facts = {"reason": "429", "delay_s": duration_s}
        yield [hold_tasks(q.queue, hold_scope("crm", key), duration_s, task_id=key, **facts) for key in keys]

    q.bench.runner.drive(all_of_them())


def start_all(q):
    """Fetches until nothing more can start."""
    started = []
    while (
        (delivery := q.deliver(500)).tasks or delivery.has_more or q.bench.run(first_hold_end(q.queue)) == 0
    ):
        started += [task.task_id for task in delivery.tasks]
    return started


def round_trips(q, operation):
    """Runs an operation, and yields after each of its round trips."""
    replies = None
    while True:
        try:
            commands = operation.send(replies)
        except StopIteration:
            return
        replies = [q.bench.run(command) for command in commands]
        yield


def test_a_paused_kind_waits_in_order_while_others_start(q, bench):
    q.add("_1", "a1", "_2", kind="crm")
    q.add("_3", "a2")
    assert (q.pause_kind("crm"), q.pause_kind("crm")) == (True, False)
    assert bench.run(has_key_limits([q.queue])) == [True], "so that idle workers stop their blocking reads"
    assert sorted(q.drain()) == ["_3", "a2"]
    assert (stats(q).paused_kinds, held(q), stats(q).held_s) == (("crm",), (0, []), None)
    assert bench.run(count_paused(q.queue, "crm")) == 3
    assert (q.pause_kind("crm", False), q.pause_kind("crm", False)) == (True, False)
    assert [task for task in q.drain() if task != "a1"] == ["_1", "_2"]
    q.maintain()
    assert not q.redis.exists(q.queue.holds, q.queue.hold_reasons)


def test_kinds_are_resumed_separately(q):
    for kind in ("crm", "crm2", "a"):
        q.add(f"k{kind}", kind=kind)
        q.pause_kind(kind)
    assert (q.fetch(), stats(q).paused_kinds) == ([], ("a", "crm", "crm2"))
    q.pause_kind("crm", False)
    assert (q.fetch(), stats(q).paused_kinds) == (["kcrm"], ("a", "crm2"))


@pytest.mark.parametrize("kind", ["", "crm\1a", "crm\2"])
def test_an_invalid_kind_is_rejected(q, kind):
    with pytest.raises(InvalidTask, match="kind: "):
        q.pause_kind(kind)


@pytest.mark.parametrize("key", [None, "a"])
@pytest.mark.parametrize("is_during_pause", [False, True])
@pytest.mark.parametrize("is_ordered", [False, True])
def test_resuming_a_kind_ends_no_hold(q, key, is_during_pause, is_ordered):
    if is_ordered:
        q.limit(ordered=True)
    q.add("a1", "b1", kind="crm")
    if not is_during_pause:
        q.hold("crm", key)
    q.pause_kind("crm")
    assert q.fetch() == []
    if is_during_pause:
        q.hold("crm", key)
    expected = (1, ["crm with key a" if key else "crm"])
    assert (q.fetch(), held(q)) == ([], expected)
    q.pause_kind("crm", False)
    assert (q.fetch(), held(q)) == (["b1"] if key else [], expected)
    assert (300 < stats(q).held_s <= 601, stats(q).hold_reason) == (True, "429")
    q.end_holds()
    assert "a1" in q.fetch()


@pytest.mark.parametrize("key", [None, "a"])
@pytest.mark.parametrize("is_ended_early", [False, True])
def test_the_end_of_a_hold_ends_no_pause(q, key, is_ended_early):
    q.add("a1", "b1", kind="crm")
    q.hold("crm", key, duration_s=600 if is_ended_early else 0.2)
    q.pause_kind("crm")
    assert q.fetch() == []
    if is_ended_early:
        assert (q.end_holds(), q.end_holds()) == (True, False)
    wait_until(lambda: not stats(q).holds)
    assert (start_all(q), stats(q).paused_kinds) == ([], ("crm",))
    q.pause_kind("crm", False)
    assert sorted(q.fetch()) == ["a1", "b1"]


def test_with_per_kind_resuming_a_kind_also_ends_its_pause_as_a_key(q):
    q.limit({"crm": KeyLimit(max_in_flight=2)})
    q.add("_1", kind="crm")
    q.redis.zadd(q.queue.paused_keys, {"crm": 9e15})
    assert q.fetch() == []
    assert q.pause_kind("crm", False)
    assert q.fetch() == ["_1"]


def test_without_per_kind_a_key_with_the_name_of_a_kind_stays_paused(q):
    q.add("_1", key="crm")
    q.redis.zadd(q.queue.paused_keys, {"crm": 9e15})
    assert (q.pause_kind("crm", False), q.fetch()) == (False, [])


@pytest.mark.parametrize("is_ordered", [False, True])
def test_a_paused_kind_is_no_work_for_a_burst_an_autoscaler_or_an_idle_daemon(q, bench, is_ordered):
    def work_in_s():
        return bench.run(next_work([q.queue], JanitorConfig()))[0].in_s

    if is_ordered:
        q.limit(ordered=True)
    q.add("a1", kind="crm")
    q.add("a2", kind="mail" if is_ordered else "crm")
    q.pause_kind("crm")
    assert q.fetch() == []
    assert (bench.run(server.backlog(q.queue)), bench.run(first_hold_end(q.queue))) == (0, None)
    assert (bench.run(count_startable_by_keys(q.queue)), bench.run(count_paused(q.queue, "crm"))) == (0, 2)
    assert work_in_s() > 300
    q.pause_kind("crm", False)
    assert (work_in_s(), q.drain()) == (0, ["a1", "a2"])


def test_a_burst_waits_for_a_throttled_key_that_also_has_another_kind(q, bench):
    q.limit(rate_limit="1/h")
    q.add("a1", "a2", kind="crm")
    q.add("a3")
    assert q.drain() == ["a1"]
    q.pause_kind("crm")
    assert bench.run(server.backlog(q.queue)) > 0


def test_the_index_is_not_dropped_while_a_kind_is_paused(q, bench):
    q.add("_1", kind="crm")
    q.pause_kind("crm")
    assert q.fetch() == []
    with pytest.raises(ChronosError, match="paused kinds"):
        bench.runner.drive(drop_index(q.queue))
    q.pause_kind("crm", False)
    assert bench.runner.drive(drop_index(q.queue)) == 1
    assert q.fetch() == ["_1"]


def test_a_full_server_accepts_a_pause_and_its_end(fresh_server):
    queue = Namespace("ns").queue("q")
    with (
        connect(fresh_server.url) as redis,
        closing(SyncRunner(fresh_server.url, timeout_s=LONG_S)) as runner,
    ):
        redis.config_set("maxmemory", 1)
        assert runner.drive(pause_kind(queue, "crm", True))
        assert runner.drive(pause_kind(queue, "crm", False))


@pytest.mark.parametrize("limits", [{}, {"max_in_flight": 2}, {"ordered": True}], ids=str)
@pytest.mark.parametrize("seed", range(3))
def test_random_pauses_and_holds_stay_apart_and_lose_no_task(q, seed, limits):
    rng, waiting, holds, paused, numbers = random.Random(seed), {}, set(), set(), itertools.count()
    if limits:
        q.limit(**limits)
    for _ in range(200):
        choice, kind = rng.random(), rng.choice(["crm", "mail"])
        if choice < 0.3:
            q.add(task := f"{rng.choice('_ab')}{next(numbers)}", kind=kind)
            waiting[task] = kind
        elif choice < 0.4:
            holds.add(scope := (kind, rng.choice([None, "a", "b"])))
            q.hold(*scope)
        elif choice < 0.47:
            assert q.end_holds() == bool(holds)
            holds.clear()
        elif choice < 0.62:
            assert q.pause_kind(kind, kind not in paused)
            paused ^= {kind}
        elif started := q.fetch(rng.randint(1, 5)):
            for task in started:
                kind = waiting.pop(task)
                assert kind not in paused
                assert not holds & {(kind, None), (kind, task[0])}
            q.done(*started)
        assert (stats(q).holds, set(stats(q).paused_kinds)) == (len(holds), paused)
    q.end_holds()
    for kind in paused:
        q.pause_kind(kind, False)
    assert sorted(q.drain()) == sorted(waiting)


# -- very many keys --------------------------------------------------------------------------------------


def test_the_keys_that_a_kind_s_hold_has_parked_are_not_holds(q):
    add_many_keys(q)
    q.hold("crm", duration_s=3000)
    q.hold("crm", "k1", duration_s=2000)
    q.hold("mail", "gone", duration_s=1e-6)
    assert held(q) == (2, ["crm", "crm with key k1"])
    assert start_all(q) == []
    q.hold("crm", "k2", duration_s=1000)
    q.hold("mail", "gone", duration_s=1e-6)
    assert held(q) == (3, ["crm", "crm with key k1", "crm with key k2"])
    hold_keys(q, [f"other{n}" for n in range(MANY)])
    count, listed = held(q)
    assert (count, len(listed)) == (MANY + 3, 10)


def test_holds_end_in_parts_although_new_ones_keep_arriving(q):
    hold_keys(q, old := [f"old{n}" for n in range(MANY)], duration_s=3000)
    q.redis.zadd(q.queue.retry, {key: due / 1000 for key, due in q.redis.zscan_iter(q.queue.refused)})
    q.redis.zadd(q.queue.throttled, dict.fromkeys(old, 8e15))

    def left():
        soon_us = (q.redis.time()[0] + 2000) * 1e6
        sets = ((q.queue.holds, soon_us), (q.queue.retry, soon_us / 1e6), (q.queue.throttled, soon_us))
        return sum(q.redis.zcount(name, soon, "+inf") for name, soon in sets)

    counts = [left()]
    for part, _ in enumerate(round_trips(q, end_holds(q.queue))):
        assert part < 500
        counts.append(left())
        hold_keys(q, [f"new{part}-{n}" for n in range(100)], duration_s=60)
    assert (counts[0], counts[-1]) == (3 * MANY, 0)
    assert max(before - after for before, after in itertools.pairwise(counts)) <= 1000


def test_workers_that_fetch_while_a_kind_s_hold_ends_leave_no_key_held(q):
    add_many_keys(q)
    q.hold("crm")
    started = start_all(q)
    for _ in round_trips(q, end_holds(q.queue)):
        started += start_all(q)
    assert (len(started), held(q)) == (MANY, (0, []))


def test_an_interrupted_end_of_holds_is_shown_and_can_be_repeated(q):
    add_many_keys(q)
    q.hold("crm")
    assert start_all(q) == []
    next(None for _ in round_trips(q, end_holds(q.queue)) if not q.redis.zscore(q.queue.holds, "crm"))
    assert held(q) == (1, ["crm"])
    assert q.end_holds()
    assert len(start_all(q)) == MANY


def test_an_interrupted_resume_still_shows_the_pause_and_can_be_repeated(q):
    add_many_keys(q)
    q.pause_kind("crm")
    q.pause_kind("mail")
    assert start_all(q) == []
    next(round_trips(q, pause_kind(q.queue, "crm", False)))
    started = start_all(q)
    assert (0 < len(started) <= 1000, stats(q).paused_kinds) == (True, ("crm", "mail"))
    assert q.pause_kind("crm", False)
    assert (len(started + start_all(q)), stats(q).paused_kinds) == (MANY, ("mail",))


def test_a_pause_during_a_long_resume_stays(q):
    add_many_keys(q)
    q.pause_kind("crm")
    assert start_all(q) == []
    next(resume := round_trips(q, pause_kind(q.queue, "crm", False)))
    assert q.pause_kind("crm")
    list(resume)
    assert (start_all(q), stats(q).paused_kinds) == ([], ("crm",))
    q.pause_kind("crm", False)
    assert len(start_all(q)) == MANY


def test_resuming_a_kind_wakes_all_its_ordered_keys(q):
    q.limit(ordered=True)
    add_many_keys(q)
    q.pause_kind("crm")
    assert start_all(q) == []
    q.pause_kind("crm", False)
    assert len(wait_until(lambda: not q.fetch(500) and q.running)) == MANY


def test_no_new_task_overtakes_a_parked_task_of_its_key_while_many_keys_return(q):
    def add(number):
        tasks = [
            q.bench.new(f"{key}-{number}", kind="crm")._replace(flow=Flow(key=f"k{key}"))
            for key in range(500)
        ]
        q.bench.run(enqueue.enqueue(q.queue, tasks))

    q.pause_kind("crm")
    add(0)
    wait_until(lambda: q.fetch(10) or q.redis.zcard(q.queue.parked) == 500)
    q.pause_kind("crm", False)
    add(1)
    order = q.drain()
    assert len(order) == 1000
    assert [key for key in range(500) if order.index(f"{key}-1") < order.index(f"{key}-0")] == []


def test_the_parked_tasks_of_a_paused_key_return_when_their_kind_is_resumed(q, bench_url):
    """Otherwise the ended pause stays in ``holds``, and ``--burst`` waits for it for ever."""
    ids = [f"a{number}" for number in range(1500)]
    q.pause_kind("crm")
    q.add(*ids, kind="crm")
    wait_until(lambda: q.fetch(10) or q.redis.zcard(q.queue.parked) == 1500)
    with Client(bench_url, namespace=q.bench.namespace.prefix, timeout=LONG_S) as client:
        client.pause_key("q", "a")
        q.pause_kind("crm", False)
        assert [q.fetch(10) for _ in range(5)] == [[]] * 5
        assert q.bench.run(first_hold_end(q.queue)) is None
        client.resume_key("q", "a")
    assert q.fetch(100) == ids[:100]


@pytest.mark.parametrize("is_parked", [False, True])
def test_a_woken_parent_starts_first_in_its_key_once(q, is_parked):
    q.add(*(f"a{number}" for number in range(50)))
    q.pause_kind("crawl", is_parked)
    q.add("a-parent", kind="crawl")
    q.redis.hset(q.queue.task("a-parent"), "rank", "parent")
    if is_parked:
        assert q.fetch(2) == ["a0", "a1"]
        q.pause_kind("crawl", False)
    assert q.fetch(1) == ["a-parent"]
    q.retry("a-parent")
    q.bench.forward(State.RETRY)
    assert q.drain()[-1] == "a-parent"


def test_a_fetch_that_parks_many_keys_does_not_return_parked_tasks_for_each(q, redis_url):
    def add(kind, **options):
        tasks = [
            q.bench.new(f"{kind}{key}-{number}", kind=kind)._replace(flow=Flow(key=f"k{key}", **options))
            for number in range(3 if kind == "a" else 1)
            for key in range(160)
        ]
        q.bench.run(enqueue.enqueue(q.queue, tasks))

    q.pause_kind("a")
    add("a")
    wait_until(lambda: q.fetch(100) or q.redis.zcard(q.queue.parked) == 480)
    q.pause_kind("b")
    add("b", priority=5)
    q.pause_kind("a", False)
    with Monitor(redis_url.removeprefix("unix://")) as seen:
        assert len(q.fetch(1)) == 1
    passes = [words for words in seen.commands if words[:2] == ["ZRANGEBYSCORE", q.queue.holds]]
    assert 1 <= len(passes) <= 10
