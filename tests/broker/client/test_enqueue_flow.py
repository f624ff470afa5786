"""Key, priority and expiry reach the task's hash, and keyed tasks are stored in the order of their calls."""

import asyncio
import json
from dataclasses import replace
from datetime import UTC, datetime

import pytest

from chronosd import AsyncClient, BrokerUnavailable, Client, State
from chronosd.broker.admin.timetable import run_now
from chronosd.broker.commands import script
from chronosd.broker.tasks.options import TaskOptions
from chronosd.client.delivery import batched, delivery
from chronosd.client.draft import Drafter
from tests.support.queues.either_client import both_clients, call
from tests.support.queues.schedules import look, make, server_now, shoot
from tests.support.waiting import LONG_S


def flow_of(bench, task_id):
    """Key, priority, and the milliseconds from being stored to the expiry."""
    stored = bench.hash(task_id)
    expires_ms = stored.get("expires_at") and int(stored["expires_at"]) - int(stored["enqueued_at"])
    return stored.get("key"), stored.get("priority"), expires_ms


@both_clients
@pytest.mark.parametrize(
    ("options", "stored", "is_indexed"),
    [
        ({"key": 'Bär "1" {a}', "unique": "1h"}, ('Bär "1" {a}', None, None), True),
        ({"priority": -100, "delay": "1m", "task_id": "a"}, (None, "-100", None), True),
        ({"expires": "2m", "priority": 0}, (None, None, 120_000), False),
    ],
)
def test_the_options_are_fields_of_the_hash(bench, bench_url, kind, options, stored, is_indexed):
    info = call(kind(bench_url, namespace=bench.namespace.prefix, timeout=30), queue="q", **options)
    assert flow_of(bench, info.id) == stored
    assert bench.redis.exists(bench.queue.flow) == is_indexed
    bench.look().check()


def test_an_instant_is_stored_as_it_is_and_a_reused_id_has_nothing_of_its_earlier_task(bench, bench_url):
    with Client(bench_url, namespace=bench.namespace.prefix, timeout=LONG_S) as client:
        client.enqueue("k", queue="q", task_id="a", key="k", expires=datetime(2100, 1, 1, tzinfo=UTC))
        assert bench.hash("a")["expires_at"] == "4102444800000"
        bench.redis.hset(bench.queue.task("a"), "state", int(State.COMPLETED))
        client.enqueue("k", queue="q", task_id="a")
    assert flow_of(bench, "a") == (None, None, None)


def test_the_tasks_of_a_schedule_have_its_options_also_when_it_is_run_by_hand(bench):
    schedule = replace(make(), declared=TaskOptions(key="a", priority=5, expires_ms=1000))
    look(bench, schedule, known=0)
    assert shoot(bench, schedule, 1).word == "fired"
    by_hand = bench.runner.drive(run_now(bench.namespace, make()))
    assert flow_of(bench, schedule.task_id(1))[:2] == ("a", "5")
    assert flow_of(bench, by_hand) == ("a", "5", 1000)
    assert bench.redis.exists(bench.queue.flow)


@pytest.mark.parametrize(("late_s", "has_expired"), [(60, False), (7200, True)])
def test_the_expiry_of_a_schedule_counts_from_the_occurrence(bench, late_s, has_expired):
    schedule = replace(make(), configured=TaskOptions(expires_ms=3_600_000))
    occurrence = server_now(bench) - late_s
    bench.group()
    assert shoot(bench, schedule, occurrence).word == "fired"
    assert int(bench.hash(schedule.task_id(occurrence))["expires_at"]) == (occurrence + 3600) * 1000
    assert [run.flow.expires_at == 1 for run in bench.fetch()] == [has_expired]


def test_keyed_tasks_with_the_same_delay_are_due_in_order(bench, bench_url):
    with Client(bench_url, namespace=bench.namespace.prefix, timeout=LONG_S) as client:
        infos = client.enqueue_many([("k", {}, {"queue": "q", "key": "a", "delay": "1h"})] * 1200)
    assert list(bench.look().sets[State.SCHEDULED]) == [info.id for info in infos]


@both_clients
def test_no_keyed_task_overtakes_a_batch_that_has_to_be_sent_again(
    fresh_bench, fresh_server, monkeypatch, kind
):
    """The server loses the script before the second batch, and has it again for the third."""

    def tasks():
        for number in range(2000):
            if number == 900:
                fresh_bench.redis.script_flush()
            if number == 1499:
                fresh_bench.redis.script_load(script("enqueue").source)
            yield "k", number, {"queue": "q", "key": "a", "unique": number % 7 == 0 and "1h"}

    monkeypatch.setattr("chronosd.client.delivery.CHECKED_FIRST", 0)
    client = kind(fresh_server.url, namespace=fresh_bench.namespace.prefix, timeout=30)
    infos = call(client, "enqueue_many", tasks())
    assert fresh_bench.look().waiting == [info.id for info in infos]


def test_concurrent_calls_of_an_async_client_are_stored_in_order(bench, bench_url):
    async def call_all():
        async with AsyncClient(bench_url, namespace=bench.namespace.prefix, timeout=LONG_S) as client:
            calls = (client.enqueue("k", n, queue="q", key="a" if n % 2 else None) for n in range(1200))
            await asyncio.gather(*calls)

    asyncio.run(call_all())
    assert [json.loads(bench.stored(one).payload) for one in bench.look().waiting] == list(range(1200))


def test_a_keyed_batch_waits_for_the_previous_one_of_its_queue_and_fails_with_it():
    tasks = [("k", n, {"queue": queue, "key": "a"}) for n in range(501) for queue in "ab"]
    first_a, first_b, second_a, second_b = batched(Drafter("n", "1MiB").drafts(tasks))
    attempts = delivery([first_a, first_b, second_a, second_b], until=0)
    assert next(attempts).commands[1:] == [first_a.command, first_b.command]
    lost = BrokerUnavailable("timed out", maybe_enqueued=True)
    assert attempts.send([None, lost, ["pending"] * 500]).commands[1:] == [second_b.command]
    assert first_a.drafts[0].reply.maybe_enqueued
    assert not second_a.drafts[0].reply.maybe_enqueued
