"""Schedules beside chronos-go 1.4 to 1.6, which counts in milliseconds, and the retries of their tasks.

The names of keys and fields are literal: they are those that chronos-go 1.3.0 and 1.6.0 write.
"""

import json
import time

import pytest

from chronosd.broker.message import Message, decode, encode
from chronosd.broker.tasks import settle
from chronosd.broker.tasks.decide import Action, Death, Policy
from chronosd.broker.tasks.finish import Archived, Retried
from chronosd.broker.tasks.schedule import release_schedules
from chronosd.config.retry import RetryDelay
from chronosd.handlers.outcome import Failed, Postponed, Sleeping
from chronosd.task import State, occurrence_of
from chronosd.worker.decide import decide, postpone_unknown
from tests.support.interfaces.schedule_rows import listed
from tests.support.queues.schedules import KIND, fired, last, look, make, server_now, shoot

HOURLY = make("@every 1h0m0s")


def last_ms(bench, schedule=HOURLY):
    return f"{bench.namespace.prefix}:sched:{schedule.id}:last-ms"


def go_fires(bench, at_ms, schedule=HOURLY, *, saves=True):
    """Returns whether Go's leader has enqueued the task. It saves its time in a later command."""
    task_id = f"{schedule.id}:{at_ms}"
    if is_first := bench.redis.set(f"{bench.namespace.prefix}:{{q}}:pdedup:{task_id}", 1, nx=True, px=50_000):
        msg = encode(Message(task_id, KIND, "q", b"{}"), State.PENDING)
        bench.redis.hset(bench.queue.task(task_id), mapping={"msg": msg, "state": 1})
        bench.redis.xadd(bench.queue.stream, {"task_id": task_id})
    if saves:
        bench.redis.set(last_ms(bench, schedule), at_ms)
    return bool(is_first)


def test_go_skips_an_occurrence_that_a_daemon_has_fired(bench):
    at = server_now(bench) - 1
    assert shoot(bench, HOURLY, at, at - 3600).word == "fired"
    assert int(bench.redis.get(last_ms(bench))) == at * 1000, "for a leader that starts later"
    assert not go_fires(bench, at * 1000)


@pytest.mark.parametrize("evidence", ["mark", "time"])
def test_a_daemon_skips_an_occurrence_that_go_has_fired_and_shows_its_task(bench, bench_url, evidence):
    at = server_now(bench) - 1
    look(bench, HOURLY, at - 3600)
    go_fires(bench, at * 1000, saves=evidence == "time")
    if evidence == "time":  # the mark has expired
        bench.redis.delete(*bench.redis.keys(f"{bench.namespace.prefix}:*:pdedup:*"))
    assert shoot(bench, HOURLY, at, at - 3600).word == "taken"
    assert fired(bench) == [at * 1000]
    task = listed(bench_url, bench.namespace.prefix)["tick"]["last_task"]
    assert (task["id"], task["at"], task["end"]) == (f"{HOURLY.id}:{at}000", at, "pending")


def test_an_interval_counts_from_the_time_of_the_side_that_came_first(bench):
    began_at = server_now(bench) - 1000
    bench.redis.set(last_ms(bench), began_at * 1000)
    assert look(bench, HOURLY).seen == ((began_at, "a"),)

    own = make("@every 2h0m0s")
    ((mark, _),) = look(bench, own).seen
    assert int(bench.redis.get(last_ms(bench, own))) == mark * 1000
    bench.run(release_schedules(bench.namespace, "a", "", [own.id], forget=True))
    assert not bench.redis.exists(last_ms(bench, own))


def test_a_daemon_gives_up_its_own_times_for_those_of_a_running_leader(bench):
    now = server_now(bench)
    go_fires(bench, (now - 1000) * 1000)
    look(bench, HOURLY, now - 3600)
    reply = shoot(bench, HOURLY, now, now - 3600)
    assert (reply.word, reply.mark, last(bench, HOURLY)) == ("old", now - 1000, now - 1000)
    assert fired(bench) == [(now - 1000) * 1000]


@pytest.mark.parametrize("value", ["nan", "-5", "text", str(10**13)])
def test_an_invalid_or_future_time_of_go_stops_no_schedule(bench, value):
    now = server_now(bench)
    bench.redis.set(last_ms(bench), value)
    assert shoot(bench, HOURLY, now, now - 3600).word == "fired"


def test_a_listing_has_the_times_and_the_task_of_a_schedule_of_go(bench, bench_url):
    at = server_now(bench) - 10
    entry = {"kind": KIND, "queue": "q", "spec": "@every 1h0m0s", "registered_at": at, "last_seen": at}
    bench.redis.hset(f"{bench.namespace.prefix}:schedules", HOURLY.id, json.dumps(entry))
    go_fires(bench, at * 1000)
    (row,) = listed(bench_url, bench.namespace.prefix).values()
    assert (row["last_fired"], row["next_times"][0]) == (at, at + 3600)
    assert (row["last_task"]["id"], row["last_task"]["end"]) == (f"{HOURLY.id}:{at}000", "pending")


def test_the_id_of_a_task_of_go_has_its_occurrence():
    occurrence = occurrence_of("tick:@every 250ms#41aaaf81d8642ac9:1796014026250")
    assert (occurrence.at, occurrence.ms) == (1796014026, 250)


@pytest.fixture(params=[("retry_until_ms", 1000), ("retry_until", 1)], ids=["1.6", "1.3"])
def msg_until(request):
    """Returns Go's message of a task whose schedule's next occurrence is in so many seconds."""
    name, per_second = request.param
    return lambda in_s: (
        '{"id":"a","kind":"k","payload":"e30=","queue":"q","state":1,"retried":0,"max_retry":25,'
        '"no_archive":false,"unique_key":"",'
        f'"{name}":{int(time.time() + in_s) * per_second},"group_index":0}}'
    ).encode()


def test_a_rewritten_message_keeps_its_limit(msg_until):
    msg = msg_until(60)
    assert encode(decode(msg), State.PENDING) == msg


@pytest.mark.parametrize(
    ("outcome", "expected"),
    [
        (Failed("boom"), Retried),
        (Postponed(60, True, "later"), Retried),
        (Postponed(7200, True, "later"), Archived),
        (Postponed(7200, False, "poll"), Retried),
        (Sleeping("nap", 7200), Retried),
    ],
)
def test_a_retry_starts_before_the_next_occurrence(msg_until, outcome, expected):
    message = decode(msg_until(3600))
    transition, _, _ = decide(b"1-1", message, outcome, RetryDelay(5.0, 900.0))
    assert (type(transition), transition.message.retry_until) == (expected, message.retry_until)


def test_a_failure_and_an_unknown_kind_give_way_to_the_next_occurrence(msg_until):
    message = decode(msg_until(0))
    for transition, _, error in (
        decide(b"1-1", message, Failed("boom"), RetryDelay(5.0, 900.0)),
        postpone_unknown(b"1-1", message, "boom", 0),
    ):
        assert isinstance(transition, Archived)
        assert error.startswith("boom; not retried, because")


@pytest.mark.parametrize(("in_s", "counts"), [(3600, (1, 0)), (-1, (0, 1))])
def test_a_crash_gives_way_to_the_next_occurrence(bench, msg_until, in_s, counts):
    bench.take("a")
    bench.redis.hset(bench.queue.task("a"), "msg", msg := msg_until(in_s))
    policy = Policy(max_crashes=3, backoff=lambda kind, retried: 60.0)
    settled = bench.runner.drive(
        settle.settle({"q": bench.queue}, "c1", {}, Action.CHARGE, Death("killed", "w1"), policy)
    )
    assert (settled.retried, settled.archived) == counts
    assert decode(bench.hash("a")["msg"].encode()).retry_until == decode(msg).retry_until
