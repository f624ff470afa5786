"""Limits and pauses of single keys: what a fetch delivers, what is rejected, and what stays in Redis."""

import uuid

import pytest

from chronosd.broker import server
from chronosd.broker.key_limits import KeyLimit
from chronosd.broker.tasks.limits import Limit, count_startable, count_startable_by_keys
from chronosd.errors import ChronosError, InvalidTask
from tests.support.queues.indexed import Indexed
from tests.support.waiting import wait_until

QUEUE_LIMITS = [{}, {"max_in_flight": 5}, {"rate_limit": "1000/s"}, {"ordered": True}]


@pytest.fixture
def q(bench):
    return Indexed(bench)


@pytest.fixture
def name(q):
    return q.queue.name


def stored(q):
    """The keys of the index and of the overrides that exist."""
    keys = [*q.index_keys, q.queue.overrides, q.queue.paused_keys, q.queue.key_rate("a")]
    return [key for key in keys if q.redis.exists(key)]


@pytest.mark.parametrize(
    "limits", [{}, {"max_in_flight": 2}, {"rate_limit": "1/h"}, {"ordered": True}], ids=str
)
def test_the_count_by_keys_is_what_a_fetch_then_delivers(q, client, name, limits):
    assert q.bench.run(count_startable_by_keys(q.queue)) is None
    assert not stored(q)
    if limits:
        q.limit(**limits)
    client.pause_key(name, "a")
    for tasks in (["a1", "b1", "b2", "b3", "_1"], ["a2", "b4"], [f"{key}5" for key in "abcdefghijk"]):
        q.add(*tasks)
        q.maintain()
        assert q.bench.run(count_startable_by_keys(q.queue)) == len(q.fetch(100))


@pytest.mark.parametrize("limits", QUEUE_LIMITS, ids=str)
def test_a_paused_key_holds_up_no_other_and_resumes_in_order(q, client, name, limits):
    if limits:
        q.limit(**limits)
    q.add("a1", "a2", "b1", "_1")
    assert [client.pause_key(name, "a"), client.pause_key(name, "a")] == [True, False]
    assert q.drain() == ["b1", "_1"]
    q.add("a3")
    assert q.drain() == []
    state = q.maintain()
    assert (state.is_rebuilt, state.startable) == (False, 0)
    assert [client.resume_key(name, "a"), client.resume_key(name, "a")] == [True, False]
    assert q.maintain().startable
    assert q.drain() == ["a1", "a2", "a3"]


@pytest.mark.parametrize("deleted_first", [False, True])
def test_a_pause_ends_by_itself_and_leaves_nothing(q, client, name, deleted_first):
    client.pause_key(name, "a", "1h")
    q.add("a1")
    assert q.deliver().has_key_limits, "workers must not use a blocking read"
    assert not q.running
    for key in (q.queue.paused_keys, q.queue.throttled)[: 2 - deleted_first]:  # the hour has passed
        q.redis.zadd(key, {"a": 1})
    assert not q.maintain().is_rebuilt
    assert not q.maintain().is_rebuilt
    assert q.bench.run(count_startable(q.queue, Limit(1))) == 1
    assert q.drain() == ["a1"]
    assert not q.deliver().has_key_limits
    assert q.maintain() is None
    assert stored(q) == []


def test_a_paused_key_is_checked_again_so_that_a_downgrade_does_not_strand_its_tasks(q, client, name):
    q.limit(max_in_flight=5)
    client.pause_key(name, "a")
    q.add("a1")
    for _ in range(2):
        assert q.drain() == []
        assert 0 < q.redis.zscore(q.queue.throttled, "a") / 1e6 - q.bench.run(server.time()) <= 600
        q.redis.zadd(q.queue.throttled, {"a": 1})  # that time has passed
    q.redis.delete(q.queue.paused_keys)  # earlier versions do not read it
    assert q.drain() == ["a1"]


def test_a_task_that_expires_during_a_pause_is_delivered_as_expired_after_it(q, client, name):
    client.pause_key(name, "a")
    task = client.enqueue("mail:send", queue=name, key="a", expires="1h")
    q.redis.hset(q.queue.task(task.id), "expires_at", 5)
    assert not q.deliver().tasks
    client.resume_key(name, "a")
    (delivered,) = q.deliver().tasks
    assert (delivered.task_id, delivered.flow.expires_at) == (task.id, 1)


def test_a_pause_lasts_for_its_duration_and_is_never_shortened(q, client, name):
    q.add("a1", "b1")
    began = q.bench.run(server.time())
    client.pause_key(name, "a", 0.2)
    client.pause_key(name, "b", "1h")
    assert not client.pause_key(name, "b", "1ms")
    assert not client.pause_key(name, "c", 0)
    assert wait_until(q.fetch, what="the pause ends") == ["a1"]
    assert q.bench.run(server.time()) - began >= 0.2


def test_an_ordered_task_that_pauses_its_key_keeps_its_place(q, client, name):
    q.limit(ordered=True)
    q.add("a1", "a2")
    assert q.fetch() == ["a1"]
    client.pause_key(name, "a")
    q.retry("a1")
    assert q.fetch() == []
    assert not q.maintain().is_rebuilt
    client.resume_key(name, "a")
    assert q.drain() == ["a1", "a2"]


def test_a_resumed_key_has_the_priority_of_its_first_task(q, client, name):
    client.pause_key(name, "a")
    q.add("a1", priority=10)
    q.add("b1", "b2", priority=5)
    assert q.fetch(1) == ["b1"]
    client.resume_key(name, "a")
    assert q.drain() == ["a1", "b2"]


def test_own_limits_replace_those_of_the_queue_one_by_one(q, client, name):
    q.limit(max_in_flight=1)
    q.add(*(f"{key}{i}" for key in "ab" for i in range(5)))
    assert q.fetch() == ["a0", "b0"]
    assert [client.limit_key(name, "a", max_in_flight=3) for _ in range(2)] == [True, False]
    assert q.fetch() == ["a1", "a2"]
    client.limit_key(name, "a", rate_limit="1 per hour")
    q.done("a0", "a1")
    assert q.fetch() == [], "the queue's max_in_flight applies again"
    q.done("a2")
    assert q.drain() == ["a3"]
    assert client.limit_key(name, "a")
    assert q.drain() == ["a4"]


def test_a_first_limit_counts_the_tasks_that_run_and_its_removal_leaves_nothing(q, client, name):
    q.add("a1", "a2", "a3", "a4", "b1")
    assert q.fetch(3) == ["a1", "b1", "a2"]
    client.limit_key(name, "a", max_in_flight=2, rate_limit="1/d")
    assert q.fetch() == []
    q.done("a1", "b1")
    assert q.maintain().startable == 1
    assert q.fetch() == ["a3"]
    client.limit_key(name, "a")
    assert q.fetch() == ["a4"]
    q.done("a2", "a3", "a4")
    assert q.maintain() is None
    assert stored(q) == []


def test_overrides_outlive_the_index_and_changes_of_the_queue(q, client, name):
    client.pause_key(name, "a")
    client.limit_key(name, "b", max_in_flight=2)
    assert q.maintain() is not None
    q.redis.delete(*q.index_keys)  # as an earlier version does in an idle queue
    q.add("a1", "b1", "b2", "b3")
    assert q.fetch(needs_key_limits=True) == [], "they are not the limits of the worker's file"
    assert q.fetch() == ["b1", "b2"]
    q.done("b1", "b2")
    q.limit(ordered=True)
    q.add("b4")
    assert q.fetch() == ["b3"]


def test_with_per_kind_the_key_is_a_listed_kind(q, client, name):
    q.limit({"pdf": KeyLimit(5)})
    q.add("a1", kind="pdf")
    q.add("a2")
    with pytest.raises(InvalidTask, match=r"cannot pause key 'a' .* only keys are the kinds pdf"):
        client.pause_key(name, "a")
    assert not client.resume_key(name, "a")
    client.pause_key(name, "pdf")
    assert q.fetch() == ["a2"]


@pytest.mark.parametrize(
    ("method", "arguments", "message"),
    [
        ("pause_key", {"key": None}, "tasks without a key cannot be paused"),
        ("pause_key", {"key": ""}, "key: must not be empty"),
        ("pause_key", {"duration": None}, "omit it to pause until resume_key"),
        ("pause_key", {"duration": "Wed, 21 Oct 2026"}, "duration: must be a duration"),
        ("resume_key", {"key": 1.5}, "key: must be a string"),
        ("limit_key", {"max_in_flight": 0}, "pause the key"),
        ("limit_key", {"max_in_flight": "2"}, "whole number"),
        ("limit_key", {"max_in_flight": 2}, "the queue is ordered"),
        ("limit_key", {"rate_limit": 5}, r"must be a rate .*\(got 5\)"),
        ("limit_key", {"rate_limit": "1/7d"}, "at least 1/d"),
    ],
)
def test_a_call_that_cannot_work_is_rejected(q, client, name, method, arguments, message):
    q.limit(ordered=True)
    with pytest.raises(InvalidTask, match=message):
        getattr(client, method)(name, **{"key": "a"} | arguments)
    assert stored(q) == [q.queue.flow]


def test_an_unknown_queue_gets_a_warning(client, caplog):
    client.enqueue("send", queue="mail")
    caplog.clear()
    assert client.pause_key("mail", 7)
    assert not caplog.messages
    assert client.limit_key("mails", uuid.uuid4(), max_in_flight=1)
    assert caplog.messages == [
        'limit_key: queue "mails" has no tasks, and no daemon has served it; did you mean "mail"?'
    ]


def test_a_call_that_changes_nothing_stores_nothing(q, client, name):
    assert not client.resume_key(name, "a")
    assert not client.limit_key(name, "a")
    assert stored(q) == []


def test_damaged_overrides_stop_no_task(q):
    q.add("a1", "b1")
    q.redis.hset(q.queue.overrides, mapping={"a": "{", "b": '{"rate_limit":"x"}'})
    q.redis.set(q.queue.paused_keys, "x")
    assert not q.maintain().is_rebuilt
    assert q.fetch() == ["a1", "b1"]


def test_the_index_is_not_dropped_while_a_key_needs_it(q, client, inspector, name):
    q.add("a1")
    for undo in (client.resume_key, client.limit_key):
        client.pause_key(name, "a") if undo == client.resume_key else undo(name, "a", max_in_flight=1)
        with pytest.raises(ChronosError, match="keys that are paused or have their own limits"):
            inspector.drop_index(name)
        undo(name, "a")
    q.redis.zadd(q.queue.paused_keys, {"b": 1})  # has ended
    assert inspector.drop_index(name) == 1
    assert stored(q) == []


@pytest.mark.parametrize("limits", QUEUE_LIMITS, ids=str)
def test_a_burst_waits_for_all_tasks_but_those_of_paused_keys(q, client, name, limits):
    if limits:
        q.limit(**limits)
    q.add("a1", "a2", "b1")
    assert q.fetch(1) == ["a1"]
    client.pause_key(name, "a")
    q.retry("a1")
    assert q.fetch() == ["b1"]
    assert q.bench.run(server.backlog(q.queue))
    client.limit_key(name, "b", rate_limit="1/h")
    q.done("b1")
    assert q.fetch() == []
    assert q.bench.run(server.backlog(q.queue)) == 0
    q.add("b2", "b3")
    assert q.drain() == ["b2"]
    assert q.bench.run(server.backlog(q.queue)), "it waits for a rate limit"


def test_many_held_keys_do_not_hide_a_task_that_may_start(q):
    q.limit(max_in_flight=1)
    for number in range(200):
        q.add(f"first{number}", key=f"key{number}")
    assert len(q.fetch(200)) == 200
    for number in range(201):
        q.add(f"second{number}", key=f"key{number}")
    q.maintain()
    assert q.bench.run(count_startable_by_keys(q.queue)) == len(q.fetch()) == 1
