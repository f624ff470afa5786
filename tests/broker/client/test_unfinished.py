"""``unfinished`` lists the tasks of one key in all states and queues."""

import asyncio
import itertools
from functools import partial
from uuid import UUID

import pytest

from chronosd import AsyncClient, Chain, Client, InvalidTask, State
from chronosd.broker.admin.unfinished import unfinished
from chronosd.broker.key_limits import KeyLimit
from chronosd.broker.tasks import finish
from tests.support.queues.indexed import Indexed
from tests.support.waiting import LONG_S, wait_until


@pytest.fixture
def queue(bench):
    bench.redis.sadd(bench.namespace.queues, "q")
    return Indexed(bench)


@pytest.fixture
def client(bench, bench_url):
    with Client(bench_url, namespace=bench.namespace.prefix, timeout=LONG_S) as client:
        yield client


def states(tasks):
    return {task.id: task.state for task in tasks}


@pytest.mark.parametrize("per_kind", [None, {"mail:send": KeyLimit(9)}], ids=["keys", "per_kind"])
def test_each_unfinished_state_is_listed_and_no_other_key(queue, client, per_kind):
    if per_kind:
        queue.limit(per_kind)
    queue.add("a-done", "a-dead", "a-retry", "b-retry", "a-active", "b-active", "_active")
    queue.fetch()
    queue.done("a-done")
    run = queue.end("a-dead")
    queue.bench.run(
        finish.archive(queue.queue, [finish.Archived(run.entry, "a-dead", queue.bench.stored("a-dead"))])
    )
    queue.retry("a-retry", 600)
    queue.retry("b-retry", 600)
    queue.add("a-indexed", "b-indexed")
    queue.add("a-urgent", priority=9)
    queue.maintain()
    queue.add("a-new", "b-new")
    for key in ("a", "ab"):
        client.enqueue("mail:send", queue="q", key=key, delay="1h", task_id=f"{key}-later")
    assert states(client.unfinished(key="a")) == {
        "a-retry": State.RETRY,
        "a-active": State.ACTIVE,
        "a-indexed": State.PENDING,
        "a-urgent": State.PENDING,
        "a-new": State.PENDING,
        "a-later": State.SCHEDULED,
    }


def test_held_tasks_are_listed(queue, client):
    queue.add("a1", "a2")
    queue.add("a3", "a4", kind="other")
    queue.hold("mail:send")
    assert queue.fetch(1) == ["a3"]
    assert states(client.unfinished(key="a")).keys() == {"a1", "a2", "a3", "a4"}


def test_tasks_of_all_queues_come_oldest_first_with_their_arguments(bench, client):
    key = UUID(int=7)
    for number, (name, delay) in enumerate([("y", 0), ("x", "1h"), ("y", "1h"), ("x", 0)]):
        task = client.enqueue("ask", {"n": number}, queue=name, key=key, delay=delay)
        stored_ms = int(bench.redis.hget(bench.namespace.queue(name).task(task.id), "enqueued_at"))
        wait_until(lambda at=stored_ms: (now := bench.redis.time())[0] * 1000 + now[1] // 1000 > at)
    client.enqueue("ask", queue="without-index")

    def listed(**options):
        found = client.unfinished(key=key, **options)
        assert asyncio.run(AsyncClient.sharing(client).unfinished(key=key, **options)) == found
        return [(task.queue, task.args["n"]) for task in found]

    assert listed() == [("y", 0), ("x", 1), ("y", 2), ("x", 3)]
    assert listed(queue="x") == [("x", 1), ("x", 3)]
    assert listed(queue="unknown") == []


def test_more_tasks_than_a_page_are_listed_once_each(queue, client):
    ids = [f"{key}{number}" for number in range(1300) for key in "ab"]
    queue.add(*ids)
    while len(queue.running) < 1200:
        queue.fetch(500)
    client.enqueue_many([("k", {}, {"queue": "q", "key": key, "delay": "1h"}) for key in "ab" * 1300])
    found = client.unfinished(key="a")
    assert len(found) == len(states(found)) == 2600
    assert {task.key for task in found} == {"a"}


def moved_during(queue, round_trip, move):
    """Lists the tasks of the key ``a``, and calls ``move`` before one round trip; None if it has fewer."""
    steps, replies = unfinished(queue.bench.namespace, "a", None), None
    number = -1
    while True:
        number += 1
        try:
            commands = steps.send(replies)
        except StopIteration as end:
            return end.value if number > round_trip else None
        if number == round_trip:
            move()
        replies = [queue.bench.run(command) for command in commands]


@pytest.mark.parametrize("move", ["retry", "wake", "successor"])
def test_one_move_at_any_moment_does_not_hide_the_work_of_a_key(queue, client, move):
    def wake():
        queue.bench.forward(State.RETRY)

    def succeed():
        queue.done("a1")
        client.enqueue("next", queue="earlier", key="a")

    for round_trip in itertools.count():
        queue.redis.delete(*queue.redis.keys(f"{queue.bench.namespace.prefix}:{{*"))
        queue = Indexed(queue.bench)
        queue.add("a1")
        queue.fetch()
        if move == "wake":
            queue.retry("a1")
        moves = {"retry": partial(queue.retry, "a1", 600), "wake": wake, "successor": succeed}
        if (found := moved_during(queue, round_trip, moves[move])) is None:
            break
        assert found, round_trip
    assert round_trip > 5


def test_a_chain_appears_as_its_current_task(client):
    chain = client.enqueue_chain(Chain().then("first", key="a").then("second", key="a"))
    assert [task.id for task in client.unfinished(key="a")] == [f"{chain.id}:0"]


@pytest.mark.parametrize("options", [{"key": None}, {"key": ""}, {"key": 1.5}, {"key": "a", "queue": ""}])
def test_an_invalid_key_or_queue_is_an_error(client, options):
    with pytest.raises(InvalidTask):
        client.unfinished(**options)
