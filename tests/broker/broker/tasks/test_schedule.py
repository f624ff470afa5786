"""Schedules on a real server: their ids and the three scripts."""

import json
from typing import Any

import pytest

from chronosd.broker.message import DEFAULT_MAX_RETRY
from chronosd.broker.tasks import schedule as broker
from chronosd.broker.tasks.schedule import (
    Fired,
    lease_schedules,
    release_schedules,
    schedule_id,
)
from chronosd.errors import BrokerRefused
from tests.support.paths import DATA
from tests.support.queues.bench import Bench
from tests.support.queues.schedules import KIND, entry, keys, last, look, make, server_now, shoot
from tests.support.waiting import PROMPT_S

# ---- ids --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("queue", "payload", "spec", "suffix"),
    [
        ("sq", b'{"to":"tick","n":1}', "@every 2s", "41aaaf81d8642ac9"),
        ("default", b'{"to":"cron","n":2}', "*/5 * * * 1-5", "cb9ffc02c2a07ab1"),
    ],
)
def test_ids_are_those_of_go(queue: str, payload: bytes, spec: str, suffix: str) -> None:
    assert schedule_id(KIND, spec, queue, payload) == f"{KIND}:{spec}#{suffix}"
    one = make(spec, queue=queue, payload=payload)
    assert one.task_id(1796014026) == f"{KIND}:{spec}#{suffix}:1796014026"


def test_the_name_is_no_part_of_the_id_and_what_it_does_is() -> None:
    one = make()
    assert make(name="other", misfire="fire_once").id == one.id
    others = [make("@every 2s"), make(queue="r"), make(payload=b'{"n":1}')]
    assert len({one.id, *(other.id for other in others)}) == 4


# ---- fire.lua ---------------------------------------------------------------------------------------


def test_a_trigger_becomes_a_task_as_go_s_does_and_moves_the_mark(bench: Bench) -> None:
    one, now = make(payload=b'{"to":"tick","n":1}'), server_now(bench)
    bench.redis.set(keys(bench, one).last, now - 5)
    assert shoot(bench, one, now - 4).word == "fired"
    task_id = f"{one.id}:{now - 4}"
    found = bench.look()
    found.check()
    assert found.waiting == [task_id]
    stored = bench.hash(task_id)
    assert set(stored) == {"msg", "state", "enqueued_at", "chosen_id"}
    assert stored["state"] == "1"
    assert stored["msg"] == (
        f'{{"id":"{task_id}","kind":"mail:send","payload":"eyJ0byI6InRpY2siLCJuIjoxfQ==","queue":"q","state":1,'
        '"retried":0,"max_retry":25,"no_archive":false,"unique_key":"","group_index":0}'
    )
    assert last(bench, one) == now - 4
    assert bench.redis.get(keys(bench, one).fired) == str(now - 4).encode()
    assert bench.redis.sismember(bench.namespace.queues, "q")
    own = bench.queue.occurrence_mark(task_id)
    assert own == f"{bench.namespace.prefix}:{{q}}:pdedup:{task_id}", "Go's key"
    assert bench.redis.get(own) == b"1"
    assert 40_000 < bench.redis.pttl(own) <= 50_000  # type: ignore[operator] # synchronous


def test_a_trigger_that_is_not_later_than_the_mark_is_refused(bench: Bench) -> None:
    one, now = make(), server_now(bench)
    bench.redis.set(keys(bench, one).last, now - 5)
    assert shoot(bench, one, now - 3).word == "fired"
    for trigger in (now - 3, now - 4, now - 100):
        assert shoot(bench, one, trigger) == Fired(pytest.approx(now * 1000, abs=5000), now - 3, "old")  # type: ignore[arg-type] # the clock
    assert bench.look().waiting == [one.task_id(now - 3)]
    assert last(bench, one) == now - 3


def test_two_leaders_that_both_believe_it_fire_each_trigger_once(bench: Bench) -> None:
    """The mark is the fence, in each write; no lease is asked."""
    one, now = make(), server_now(bench)
    bench.redis.set(keys(bench, one).last, now - 10)
    words = [shoot(bench, one, trigger).word for trigger in range(now - 9, now) for _ in "ab"]
    assert words == ["fired", "old"] * 9
    stale = shoot(bench, one, now - 5, known=now - 10)
    assert (stale.word, stale.mark) == ("old", now - 1), "a stale leader is told how far others have come"
    assert len(bench.look().waiting) == 9


def test_a_crash_after_firing_fires_nothing_again_however_long_it_is_away(bench: Bench) -> None:
    """chronos-go remembers the trigger for 50 s and moves its mark in another command."""
    one, now = make(), server_now(bench)
    bench.redis.set(keys(bench, one).last, now - 5)
    shoot(bench, one, now - 2)  # and its reply is lost
    bench.redis.delete(bench.queue.occurrence_mark(one.task_id(now - 2)))  # 50 s later
    assert shoot(bench, one, now - 2).word == "old"
    assert bench.redis.xlen(bench.queue.stream) == 1


def test_a_trigger_fires_by_the_server_s_clock_and_not_before(bench: Bench) -> None:
    one, now = make(), server_now(bench)
    bench.redis.set(keys(bench, one).last, now)
    assert shoot(bench, one, now + 60).word == "early"
    assert (last(bench, one), bench.look().waiting) == (now, [])


def test_what_is_passed_over_moves_the_mark_alone(bench: Bench) -> None:
    one, now = make(), server_now(bench)
    bench.redis.set(keys(bench, one).last, now - 9)
    assert shoot(bench, one, now - 2, passing=True).word == "passed"
    assert shoot(bench, one, now - 5).word == "old"
    assert (last(bench, one), bench.look().waiting) == (now - 2, [])
    assert not bench.redis.exists(keys(bench, one).fired)


def test_a_mark_that_was_lost_or_set_back_is_the_one_that_the_caller_knows(bench: Bench) -> None:
    one, now = make(), server_now(bench)
    assert shoot(bench, one, now - 5, known=now - 4).word == "old", "lost"
    bench.redis.set(keys(bench, one).last, now - 100)
    assert shoot(bench, one, now - 5, known=now - 4).word == "old", "set back, as a stale Go leader does"
    assert shoot(bench, one, now - 3, known=now - 4).word == "fired"
    assert last(bench, one) == now - 3


@pytest.mark.parametrize("how", ["task", "go"])
def test_a_trigger_whose_task_is_there_is_not_fired_again_though_the_mark_was_lost(
    bench: Bench, how: str
) -> None:
    one, now = make(), server_now(bench)
    if how == "task":
        shoot(bench, one, now - 3)
        bench.redis.delete(keys(bench, one).last, bench.queue.occurrence_mark(one.task_id(now - 3)))
    else:  # a Go service has the same schedule, and its task has run
        bench.redis.set(bench.queue.occurrence_mark(one.task_id(now - 3)), "1", px=50_000)
    before = bench.look().waiting
    assert shoot(bench, one, now - 3).word == "taken"
    assert bench.look().waiting == before
    assert last(bench, one) == now - 3


def test_keys_of_another_type_change_nothing(bench: Bench) -> None:
    one, now = make(), server_now(bench)
    for broken in (bench.queue.stream, keys(bench, one).last, bench.queue.task(one.task_id(now - 1))):
        bench.redis.set(keys(bench, one).last, now - 5)
        bench.redis.delete(broken)
        bench.redis.rpush(broken, "x")
        with pytest.raises(BrokerRefused):
            shoot(bench, one, now - 1)
        bench.redis.delete(broken)
        assert bench.look().hashes == {}
        assert last(bench, one) in (now - 5, None)
        assert not bench.redis.exists(bench.queue.stream)
        assert not bench.redis.exists(bench.queue.occurrence_mark(one.task_id(now - 1)))


def test_what_is_left_of_an_id_in_a_set_goes_and_the_task_is_in_one_place(bench: Bench) -> None:
    one, now = make(), server_now(bench)
    task_id = one.task_id(now - 1)
    for where in bench.queue.sets:
        bench.redis.zadd(where, {task_id: 1})
    bench.redis.hset(bench.queue.task(task_id), "state", "3")
    assert shoot(bench, one, now - 1).word == "fired"
    bench.look().check()


# ---- lease_schedules.lua ------------------------------------------------------------------------------


def test_a_first_look_notes_now_and_fires_nothing(bench: Bench) -> None:
    one, now = make("0 3 * * *"), server_now(bench)
    told = look(bench, one)
    assert now <= told.now_ms / 1000 <= now + PROMPT_S
    ((mark, leader),) = told.seen  # type: ignore[misc] # a pair
    assert now <= mark <= now + PROMPT_S
    assert last(bench, one) == mark
    assert leader == "a"
    assert bench.redis.keys(f"{bench.namespace.prefix}:{{*") == []


def test_the_registry_shows_it_as_go_does_with_the_name_behind(bench: Bench) -> None:
    one = make("0 9 * * *", name="night<ly>")
    look(bench, one)
    raw: Any = bench.redis.hget(bench.namespace.schedules(""), one.id)
    shown = json.loads(raw)
    assert list(shown)[:5] == ["kind", "queue", "spec", "registered_at", "last_seen"], "Go's, in its order"
    assert {k: shown[k] for k in ("kind", "queue", "spec")} == {
        "kind": KIND,
        "queue": "q",
        "spec": "0 9 * * *",
    }
    assert shown["name"] == "night<ly>"
    assert shown["registered_at"] == shown["last_seen"]
    shown |= {"registered_at": 1, "last_seen": 1}
    bench.redis.hset(bench.namespace.schedules(""), one.id, json.dumps(shown, separators=(",", ":")))
    look(bench, one, refresh=False)
    assert entry(bench, one)["last_seen"] == 1, "not every look renews it"
    look(bench, one)
    renewed = entry(bench, one)
    assert renewed["registered_at"] == 1
    assert renewed["last_seen"] > 1


def test_the_lease_is_its_owner_s_until_it_ends_and_only_lengthened_by_it(bench: Bench) -> None:
    one = make()
    lease: Any = keys(bench, one).lease

    def leader(owner: str) -> str:
        ((_, holder),) = look(bench, one, owner=owner).seen  # type: ignore[misc] # a pair
        return str(holder)

    assert leader("a") == "a"
    bench.redis.pexpire(lease, 1000)
    assert leader("b") == "a"
    assert bench.redis.pttl(lease) <= 1000  # type: ignore[operator] # synchronous
    assert leader("a") == "a"
    assert bench.redis.pttl(lease) > 4000  # type: ignore[operator] # synchronous
    bench.redis.delete(lease)
    assert leader("b") == "b"


@pytest.mark.parametrize("broken", ["soon", "nan", "inf", "1e300", "9" * 14, "-1", "type", "lease"])
def test_what_cannot_be_read_is_not_taken_for_never_fired(bench: Bench, broken: str) -> None:
    """chronos-go takes a failed GET for that, and puts the mark to now: a trigger is lost."""
    one, other = make(), make("@every 2s")
    mine = keys(bench, one)
    if broken not in ("type", "lease"):
        bench.redis.set(mine.last, broken)
        with pytest.raises(BrokerRefused, match="holds no number"):
            shoot(bench, one, server_now(bench))
    else:
        bench.redis.rpush(mine.last if broken == "type" else mine.lease, "x")
    told = bench.run(lease_schedules(bench.namespace, "a", [(one, None), (other, None)], by="", refresh=True))
    assert isinstance(told.seen[0], str)
    assert ("holds no number" in told.seen[0]) or ("WRONGTYPE" in told.seen[0])
    assert not isinstance(told.seen[1], str), "its neighbour is looked after"
    if broken == "lease":
        assert last(bench, one) is None
    elif broken != "type":
        assert bench.redis.get(mine.last) == broken.encode()


def test_the_mark_grows_and_never_shrinks(bench: Bench) -> None:
    one, now = make(), server_now(bench)
    bench.redis.set(keys(bench, one).last, now - 50)
    assert look(bench, one, now - 60).seen[0][0] == now - 50
    assert look(bench, one, now - 40).seen[0][0] == now - 40, "what a caller has seen is put back"
    assert last(bench, one) == now - 40
    bench.redis.delete(keys(bench, one).last)
    assert look(bench, one, now - 30).seen[0][0] == now - 30, "lost, and not a first sight"


def test_a_schedule_that_go_has_too_goes_on_from_where_go_s_leader_was(bench: Bench) -> None:
    """From a dump of a real chronos-go whose schedule has fired twice."""
    dump = json.loads((DATA / "wire" / "schedule_1_fired.json").read_text())
    one = make("@every 2s", queue="sq", payload=b'{"to":"tick","n":1}')
    bench.redis.set(keys(bench, one).last, dump[f"chronos:sched:{one.id}:last"]["value"])
    bench.redis.hset(bench.namespace.schedules(""), one.id, dump["chronos:schedules"]["fields"][one.id])
    told = look(bench, one)
    assert told.seen == ((1796014028, "a"),)
    assert entry(bench, one)["registered_at"] == 1796014023
    assert shoot(bench, one, 1796014028).word == "old"
    assert shoot(bench, one, 1796014030).word == "fired"
    raw: Any = bench.redis.hget(bench.namespace.queue("sq").task(one.task_id(1796014030)), "msg")
    theirs = json.loads(dump[f"chronos:{{sq}}:t:{one.id}:1796014028"]["fields"]["msg"])
    ours = json.loads(raw)
    # Go's was registered with these options, for which chronos.yaml has no keys
    assert (theirs.pop("max_retry"), theirs.pop("retention"), ours.pop("max_retry")) == (4, 60, 25)
    assert ours == theirs | {"id": one.task_id(1796014030)}
    assert list(ours) == list(theirs)


# ---- release_schedules.lua ------------------------------------------------------------------------------


def test_letting_go_gives_back_what_is_its_own_and_forgets_what_nobody_else_has(bench: Bench) -> None:
    mine, others = make(), make("@every 2s")
    look(bench, mine, owner="a")
    look(bench, others, owner="b")
    ids = [mine.id, others.id]
    assert bench.run(release_schedules(bench.namespace, "a", "", ids, forget=False)) == 0
    assert not bench.redis.exists(keys(bench, mine).lease)
    assert bench.redis.get(keys(bench, others).lease) == b"b"
    assert last(bench, mine) is not None, "it is here when the daemon comes back"
    assert bench.run(release_schedules(bench.namespace, "a", "", ids, forget=True)) == 1
    assert (last(bench, mine), entry(bench, mine)) == (None, {})
    assert last(bench, others) is not None
    assert entry(bench, others)
    assert bench.run(release_schedules(bench.namespace, "b", "", ids, forget=True)) == 2
    left = {key.decode() for key in bench.redis.keys(f"{bench.namespace.prefix}:*")}  # type: ignore[union-attr] # synchronous
    assert left == set()


def test_the_constants_are_go_s() -> None:
    assert (broker.LEASE_S, DEFAULT_MAX_RETRY) == (5.0, 25)
