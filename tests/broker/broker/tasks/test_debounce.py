"""Debounced calls are merged into one task while no worker has had it."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from chronosd import AsyncClient, Kind, State
from chronosd.broker.commands import Command
from chronosd.broker.tasks import finish
from chronosd.broker.tasks.enqueue import Merged, enqueue
from chronosd.broker.tasks.finish import Retried
from tests.support.queues.go import Go
from tests.support.waiting import LONG_S

INDEX = Kind("index", queue="q", debounce="1h", debounce_key="doc")
YEAR_S = 365 * 86_400
TRACE = "00-" + "1" * 32 + "-" + "2" * 16 + "-01"


@pytest.fixture
def client(client, bench):
    """The shared client, after the queue has got its consumer group."""
    bench.group()
    return client


def args_of(bench, info):
    message = bench.stored(info.id)
    assert message.id == info.id
    return json.loads(message.payload)


def due_after_first_call_s(bench, info):
    return bench.look().sets[State.SCHEDULED][info.id] - int(bench.hash(info.id)["enqueued_at"]) / 1000


def test_the_task_keeps_its_id_and_priority_and_gets_all_else_of_the_last_call(bench, client):
    first = client.enqueue(INDEX, 1, priority=5, expires="2h", trace=TRACE, headers={"user": "a"})
    second = client.enqueue(INDEX, 2, expires="3h", headers={"user": "b"})
    stored = bench.hash(first.id)
    assert (second, json.loads(stored["headers"]), stored["traceparent"]) == (first, {"user": "b"}, "")
    assert int(stored["expires_at"]) - int(stored["enqueued_at"]) >= 3 * 3_600_000
    last = client.enqueue(INDEX, 3, priority=-5, max_retry=1)
    assert (last.id, last.state) == (first.id, State.SCHEDULED)
    assert (args_of(bench, last), bench.stored(last.id).max_retry) == (3, 1)
    assert bench.hash(last.id).keys() == {"msg", "state", "enqueued_at", "debounce", "priority"}
    assert bench.hash(last.id)["priority"] == "5"
    bench.look().check()


@pytest.mark.parametrize(
    ("waited_s", "debounce_max", "due_s"), [(1000, None, 4600), (35_000, None, 36_000), (1000, "1h", 3600)]
)
def test_each_call_postpones_the_task_up_to_the_maximum(bench, client, waited_s, debounce_max, due_s):
    first = client.enqueue(INDEX, 1)
    assert due_after_first_call_s(bench, first) == pytest.approx(3600, abs=0.01)
    bench.redis.hincrby(bench.queue.task(first.id), "enqueued_at", -waited_s * 1000)
    client.enqueue(INDEX, 2, debounce_max=debounce_max)
    assert due_after_first_call_s(bench, first) == pytest.approx(due_s, abs=100)


def debounce_keys(bench):
    return {
        key.decode(): bench.redis.ttl(key)
        for key in bench.redis.keys(f"{bench.namespace.prefix}:*:debounce*")
    }


def test_the_pointer_outlasts_any_backlog_and_yet_no_key_lives_for_ever(bench, client):
    pointer = bench.hash(client.enqueue(INDEX, 1, debounce=0).id)["debounce"]
    assert debounce_keys(bench)[pointer] == pytest.approx(YEAR_S, abs=1000)
    client.enqueue(INDEX, 2)
    assert list(debounce_keys(bench).values()) == [pytest.approx(YEAR_S, abs=1000)] * 2


@pytest.mark.parametrize("key", [False, "a"])
@pytest.mark.parametrize("end", ["fetch", "blocking read", "cancel", "delete", "purge"])
def test_delivery_and_deletion_leave_no_pointer(bench, client, inspector, end, key):
    info = client.enqueue(INDEX, 1, debounce=0, key=key)
    assert debounce_keys(bench)
    {
        "fetch": bench.fetch,
        "blocking read": lambda: bench.fetch(delivered=[bench.block()]),
        "cancel": lambda: client.cancel(info.id),
        "delete": lambda: inspector.delete_task(info.id),
        "purge": lambda: inspector.purge("q"),
    }[end]()
    assert debounce_keys(bench) == {}


def test_the_end_of_an_earlier_task_leaves_the_pointer_to_the_next(bench, client, inspector):
    first = client.enqueue(INDEX, 1, debounce=0)
    bench.fetch()
    second = client.enqueue(INDEX, 2)
    inspector.delete_task(first.id, force=True)
    assert client.enqueue(INDEX, 3).id == second.id


def test_a_hash_that_names_another_key_as_its_pointer_does_not_delete_it(bench, client):
    bench.add("later", delay_ms=3_600_000)
    bench.redis.hset(
        bench.queue.task(client.enqueue(INDEX, 1, debounce=0).id), "debounce", bench.queue.scheduled
    )
    assert len(bench.fetch()) == 1
    assert bench.redis.zcard(bench.queue.scheduled) == 1


def test_pointers_that_go_workers_leave_do_not_accumulate(bench, client):
    go, waiting = Go(bench), client.enqueue(INDEX, "waits")
    for number in range(50):
        client.enqueue(INDEX, number, debounce=0, debounce_key=number)
        go.done(*go.dequeue()[0])
    assert len(debounce_keys(bench)) <= 4
    assert client.enqueue(INDEX, "still waits").id == waiting.id


def test_a_task_that_an_operator_has_made_pending_still_takes_calls(bench, client, inspector):
    first = client.enqueue(INDEX, 1)
    assert inspector.run_task(first.id)
    assert (client.enqueue(INDEX, 2).id, args_of(bench, first)) == (first.id, 2)


def test_calls_belong_together_by_queue_kind_key_and_arguments_or_debounce_key(client):
    calls = [
        ("k", {"a": 1, "b": 2}, {}),
        ("k", {"a": 1}, {}),
        ("other", {"a": 1}, {}),
        ("k", {"a": 1}, {"queue": "other"}),
        ("k", {"a": 1}, {"key": "x"}),
        ("k", {"a": 1}, {"debounce_key": "x"}),
        ("k", {"b": 2, "a": 1}, {}),
        ("k", {"a": 2}, {"debounce_key": "x"}),
    ]
    ids = [one.id for one in client.enqueue_many((*call, {"debounce": 60, **more}) for *call, more in calls)]
    assert [ids.index(one) for one in ids] == [0, 1, 2, 3, 4, 5, 0, 5]


def test_a_pending_task_keeps_its_place(bench, client):
    first = client.enqueue(INDEX, 1, debounce=0)
    bench.add("behind")
    assert client.enqueue(INDEX, 2) == first
    assert (first.state, bench.look().waiting, args_of(bench, first)) == (
        State.PENDING,
        [first.id, "behind"],
        2,
    )


def test_a_call_between_a_blocking_read_and_its_fetch_reaches_the_worker(bench, client):
    first = client.enqueue(INDEX, 1, debounce=0)
    entry = bench.block()
    assert client.enqueue(INDEX, 2).id == first.id
    (run,) = bench.fetch(delivered=[entry])
    assert b'"payload":"Mg=="' in run.msg


@pytest.mark.parametrize("then", ["runs", "is retried", "is done", "is cancelled", "has its id reused"])
def test_a_call_makes_a_new_task_once_the_earlier_one_was_delivered_or_is_gone(bench, client, then):
    first = client.enqueue(INDEX, 1, debounce=0)
    if then == "is cancelled":
        client.cancel(first.id)
    else:
        (run,) = bench.fetch()
    if then == "is retried":
        bench.run(finish.retry(bench.queue, [Retried(run.entry, first.id, bench.stored(first.id), 0)]))
        bench.forward(State.RETRY)
    if then in ("is done", "has its id reused"):
        bench.done(run)
    if then == "has its id reused":
        client.enqueue("other", 1, queue="q", task_id=first.id)
    second = client.enqueue(INDEX, 2)
    assert second.id != first.id
    assert client.enqueue(INDEX, 3).id == second.id
    assert args_of(bench, second) == 3
    assert not bench.hash(first.id) or args_of(bench, first) == 1


def test_a_resent_call_gets_its_reply_and_does_not_bring_back_its_arguments(bench, client):
    first = client.enqueue(INDEX, 1)
    command: Command = enqueue(bench.queue, [client.core.drafter.draft(INDEX, 2).new])
    assert bench.run(command) == [Merged(first.id, "scheduled")]
    client.enqueue(INDEX, 3)
    assert bench.run(command) == [Merged(first.id, "scheduled")]
    assert args_of(bench, first) == 3


def test_concurrent_coroutines_share_one_task_with_the_arguments_of_the_last(bench, bench_url):
    async def call_all():
        async with AsyncClient(bench_url, namespace=bench.namespace.prefix, timeout=LONG_S) as client:
            return await asyncio.gather(*(client.enqueue(INDEX, number) for number in range(1200)))

    (info,) = set(asyncio.run(call_all()))
    assert args_of(bench, info) == 1199


def test_every_caller_gets_a_run_with_its_last_arguments_while_a_worker_fetches(bench, client):
    def call_often(name):
        for number in range(100):
            client.enqueue(INDEX, [name, number], debounce=0, debounce_key=name)

    seen = {name: [] for name in "abc"}
    with ThreadPoolExecutor(3) as pool:
        callers = [pool.submit(call_often, name) for name in seen]
        while not all(one.done() for one in callers) or bench.look().waiting:
            for run in bench.fetch():
                name, number = json.loads(bench.stored(run.task_id).payload)
                seen[name].append(number)
                bench.done(run)
    assert [one.result() for one in callers] == [None] * 3
    assert all(numbers == sorted(set(numbers)) and numbers[-1] == 99 for numbers in seen.values())
