"""Schedulers, driven by hand against a real server."""

import time
from contextlib import suppress
from dataclasses import replace
from typing import Any, Literal

import pytest

from chronosd.broker.commands import Command
from chronosd.broker.tasks.schedule import Fired, LeasedSchedules, Schedule
from chronosd.inspector.inspector import Inspector
from chronosd.supervisor.maintenance.scheduler import Scheduler
from tests.support.queues.bench import Bench
from tests.support.queues.passes import run_pass
from tests.support.queues.schedules import entry, fired, keys, last, make, once, scheduler, server_now
from tests.support.waiting import LONG_S, wait_until


class Skewed:
    """A clock that can be moved."""

    def __init__(self) -> None:
        self.off_s = 0.0

    def __call__(self) -> float:
        return time.monotonic() + self.off_s


def answers(bench: Bench, one: Scheduler) -> list[str]:
    """What Redis says to the triggers that one pass tries to fire."""
    _, replies = run_pass(bench.runner, one)
    return [reply.word for reply in replies if isinstance(reply, Fired)]


def begin(bench: Bench, leader: Scheduler, one: Schedule) -> int:
    """Runs a scheduler for the first time; returns the second after which the schedule fires."""
    once(bench, leader)
    start = last(bench, one)
    assert start is not None
    return start


def run(bench: Bench, *schedulers: Scheduler, until: Any, timeout_s: float = LONG_S) -> None:
    """Drives schedulers as their steps would, each when it is due."""
    due = [0.0] * len(schedulers)

    def turn() -> bool:
        for at, one in enumerate(schedulers):
            if time.monotonic() >= due[at]:
                due[at] = time.monotonic() + (once(bench, one).next_in_s or 0)
        return bool(until())

    wait_until(turn, timeout_s=timeout_s)


def assert_each_once(bench: Bench, start: int) -> None:
    """Every second since the start has fired, once; on a slow machine more than one may have come."""
    found = fired(bench)
    assert found
    assert found == list(range(start + 1, start + 1 + len(found)))


def test_no_trigger_is_missed_while_the_scheduler_waits_for_a_slow_import(bench: Bench) -> None:
    one, start = make("@every 20s"), server_now(bench) - 55
    bench.redis.set(keys(bench, one).last, start)
    held = scheduler(bench, one)
    held.hold()
    once(bench, held)
    watch = held._watches[one.id]
    watch.since = watch.seen_at = start  # as if the daemon had started then
    once(bench, held)
    assert fired(bench) == []
    held.release()
    run(bench, held, until=lambda: len(fired(bench)) >= 2)
    assert fired(bench)[:2] == [start + 20, start + 40]


def pass_at(bench: Bench, one: Scheduler, server_time: int) -> None:
    """One pass whose replies show an earlier time of the server's clock."""
    steps, replies = one.run_once(), None
    with suppress(StopIteration):
        while True:
            replies = [
                replace(reply, now_ms=server_time * 1000)
                if isinstance(reply, LeasedSchedules | Fired)
                else reply
                for reply in bench.runner.run_many(steps.send(replies))
            ]


@pytest.mark.parametrize("misfire", ["skip", "fire_once"])
@pytest.mark.parametrize("form", ["every", "cron"])
@pytest.mark.parametrize("is_held", [False, True], ids=["running", "starting"])
@pytest.mark.parametrize("has_counted", [False, True], ids=["step or suspend", "frozen process"])
def test_twelve_hours_that_pass_at_once_are_missed(bench, misfire, form, is_held, has_counted) -> None:
    """The monotonic clock counts the time for which a process is frozen, but not a suspend of its host."""
    now, gap_s = server_now(bench), 12 * 3600
    newest = now // 60 * 60 - 1800
    one = make("@every 1h" if form == "every" else f"{newest // 60 % 60} * * * *", misfire=misfire)
    bench.redis.set(keys(bench, one).last, newest - gap_s)
    monotonic = [0.0]
    mine = scheduler(bench, one, clock=lambda: monotonic[0])
    mine.hold()
    if not is_held:
        mine.release()
    pass_at(bench, mine, now - gap_s)
    monotonic[0] += gap_s if has_counted else mine.interval_s
    if is_held:
        once(bench, mine)
        mine.release()
    while once(bench, mine).has_progress:
        pass
    assert last(bench, one) == newest
    assert fired(bench) == ([newest] if misfire == "fire_once" else [])


def test_a_trigger_that_was_held_before_the_clock_stepped_still_fires(bench: Bench) -> None:
    gap_s, monotonic = 12 * 3600, [0.0]
    one, held = make("@every 1h"), server_now(bench) - gap_s - 1800
    bench.redis.set(keys(bench, one).last, held - 3600)
    mine = scheduler(bench, one, clock=lambda: monotonic[0])
    mine.hold(import_s=1900)
    pass_at(bench, mine, held + 1800)
    monotonic[0] += mine.interval_s
    once(bench, mine)
    mine.release()
    while once(bench, mine).has_progress:
        pass
    assert (fired(bench), last(bench, one)) == ([held], held + gap_s)


def test_a_backlog_excuses_no_trigger_that_a_step_of_the_clock_has_skipped(bench: Bench) -> None:
    newest = server_now(bench) - 1800
    due = newest - 12 * 3600
    many = [make("@every 1h", name=f"s{n}", payload=b"%d" % n) for n in range(120)]
    bench.redis.mset({keys(bench, one).last: due - 3600 for one in many})
    mine = scheduler(bench, *many, clock=lambda: 0.0)
    pass_at(bench, mine, due)  # takes the leases
    pass_at(bench, mine, due)  # fires the first schedules
    while once(bench, mine).has_progress:
        pass
    assert set(fired(bench)) == {due}
    assert {last(bench, one) for one in many} == {newest}


def test_a_schedule_fires_at_its_seconds_whoever_asks(bench: Bench) -> None:
    """Two schedulers: the second asks a little later and finds it done. Neither asks in vain for long."""
    one = make()
    first, second = scheduler(bench, one), scheduler(bench, one, owner="b")
    start = begin(bench, first, one)
    once(bench, second)  # before the trigger fires, or it would learn of it without asking
    run(bench, first, until=lambda: fired(bench))
    wait_until(lambda: "old" in answers(bench, second))
    assert_each_once(bench, start)
    assert [one["leader"] for one in (*first.document(), *second.document())] == [True, False]


def test_a_leader_that_hangs_is_missed_by_nobody(bench: Bench) -> None:
    one = make()
    hung, standby = scheduler(bench, one), scheduler(bench, one, owner="b")
    start = begin(bench, hung, one)
    run(bench, standby, until=lambda: fired(bench))
    assert bench.redis.get(keys(bench, one).lease) == b"a", "it has its lease for as long as that lasts"
    wait_until(lambda: "old" in answers(bench, hung))
    assert_each_once(bench, start)


def test_a_newcomer_takes_no_time_from_a_leader_that_is_slow(bench: Bench) -> None:
    """It had come after them, took them for missed, and passed over what the others were about to fire."""
    one = make()
    slow = scheduler(bench, one)
    once(bench, slow)
    behind = server_now(bench) - 4
    bench.redis.mset({keys(bench, one).last: behind, keys(bench, one).last_ms: behind * 1000})
    newcomer = scheduler(bench, one, owner="b")
    once(bench, newcomer)
    wait_until(lambda: "fired" in answers(bench, newcomer))
    assert len(fired(bench)) >= 4
    assert_each_once(bench, behind)


def test_a_clock_that_wakes_it_early_or_jumps_makes_no_trigger_fire_twice_or_skips_one(bench: Bench) -> None:
    """The next trigger follows from the one before and not from now; the server says when."""
    one, clock = make(), Skewed()
    asked: list[str] = []
    jumpy = scheduler(bench, one, clock=clock)
    start = begin(bench, jumpy, one)

    def early() -> bool:
        clock.off_s += 0.03  # as if it had slept 30 ms less than it meant to, each time
        asked.extend(answers(bench, jumpy))
        return len(fired(bench)) >= 2

    wait_until(early)
    assert_each_once(bench, start)
    assert "early" in asked


def test_restarting_it_adds_no_copy_and_fires_nothing_by_itself(bench: Bench) -> None:
    one = make("@every 1h")
    for run_ in range(10):
        again = scheduler(bench, one, owner=f"run{run_}")
        once(bench, again)
        again.leave()
        once(bench, again)
    assert fired(bench) == []
    assert bench.redis.hkeys(bench.namespace.schedules("")) == [one.id.encode()]
    assert not bench.redis.exists(keys(bench, one).lease)


def test_an_edit_makes_it_another_schedule_and_the_one_before_fires_no_more(bench: Bench) -> None:
    """Interval, arguments, name and removal, as a reload tells of them."""
    one = make("@every 1s", payload=b'{"n":1}')
    mine = scheduler(bench, one)
    once(bench, mine)
    for edited in (make("@every 1h"), make("@every 1h", payload=b'{"n":2}')):
        mine.tune([edited])
        once(bench, mine)
        assert bench.redis.hkeys(bench.namespace.schedules("")) == [edited.id.encode()]
    renamed = make("@every 1h", payload=b'{"n":2}', name="other")
    mark = last(bench, renamed)
    mine.tune([renamed])
    once(bench, mine)
    assert last(bench, renamed) == mark, "a new name is no new schedule"
    assert entry(bench, renamed)["name"] == "other"
    mine.tune([])
    once(bench, mine)
    left = [key for key in bench.redis.scan_iter(f"{bench.namespace.prefix}:*")]
    assert left == [], "of removed ones nothing is left"
    began = server_now(bench)
    wait_until(lambda: server_now(bench) > began + 1)
    once(bench, mine)
    assert fired(bench) == [], "neither a removed schedule nor an edit enqueues a task"


def test_what_was_taken_out_of_the_file_while_no_daemon_ran_is_forgotten_at_the_start(bench: Bench) -> None:
    gone, kept, foreign = make("@every 1h"), make("@every 2h"), make("@every 3h")
    before = scheduler(bench, gone, kept, owner="run1", by="host:/etc/c.yaml")
    once(bench, before)
    before.leave()
    once(bench, before)
    elsewhere = scheduler(bench, foreign, owner="other", by="host2:/etc/c.yaml")
    once(bench, elsewhere)
    elsewhere.leave()
    once(bench, elsewhere)
    go = '{"kind":"k","queue":"q","spec":"@every 9s","registered_at":1,"last_seen":1}'
    bench.redis.hset(bench.namespace.schedules(""), "k:@every 9s#00", go)
    after = scheduler(bench, kept, owner="run2", by="host:/etc/c.yaml")
    once(bench, after)
    once(bench, after)
    ids = {one.decode() for one in bench.redis.hkeys(bench.namespace.schedules(""))}  # type: ignore[union-attr] # synchronous
    assert ids == {kept.id, foreign.id, "k:@every 9s#00"}, "of others nothing is forgotten"
    assert last(bench, gone) is None


def test_a_schedule_that_others_still_have_is_put_back_where_it_was(bench: Bench) -> None:
    one = make("@every 1h")
    first, second = scheduler(bench, one), scheduler(bench, one, owner="b")
    once(bench, first)
    once(bench, second)
    mark = last(bench, one)
    first.tune([])
    once(bench, first)
    assert last(bench, one) is None
    second.tune([one])  # its next look
    once(bench, second)
    assert last(bench, one) == mark
    assert entry(bench, one)["name"] == "tick"


@pytest.mark.parametrize("misfire", ["skip", "fire_once"])
@pytest.mark.parametrize("spec", ["* * * * *", "@every 20s", "30 4 1 * *"])
def test_after_a_long_downtime_at_most_one_of_the_missed_times_fires(
    bench: Bench, spec: str, misfire: Literal["skip", "fire_once"]
) -> None:
    one = make(spec, misfire=misfire)
    wait_until(lambda: server_now(bench) % 60 < 57, what="no full minute during the test")
    since = server_now(bench) - 40 * 86400 - 15
    bench.redis.set(keys(bench, one).last, since)
    mine = scheduler(bench, one)
    once(bench, mine)
    once(bench, mine)
    newest = one.rule.newest(since, server_now(bench))
    assert newest is not None
    late_s = server_now(bench) - newest
    if misfire == "fire_once":
        assert fired(bench) == [newest]
    elif late_s > 12:
        assert fired(bench) == []
    assert last(bench, one) == newest
    assert answers(bench, mine) == [], "and that was it"


def test_a_failing_server_costs_no_trigger(bench: Bench) -> None:
    """The scheduler goes on when it may, and knows what it had not fired."""
    one = make(misfire="fire_once")
    mine = scheduler(bench, one)
    start = begin(bench, mine, one)
    aside = f"{bench.namespace.prefix}:aside"
    bench.redis.rename(keys(bench, one).last, aside)
    bench.redis.rpush(keys(bench, one).last, "x")
    wait_until(lambda: once(bench, mine).errors, what="an error of the scheduler")
    assert fired(bench) == []
    bench.redis.rename(aside, keys(bench, one).last)
    run(bench, mine, until=lambda: fired(bench))
    assert fired(bench)[0] == start + 1


def test_a_hundred_schedules_due_at_once_are_a_few_round_trips(bench: Bench) -> None:
    many = [make("@every 1m", payload=b'{"n":%d}' % n) for n in range(120)]
    for one in many:
        bench.redis.set(keys(bench, one).last, server_now(bench) - 60)
    mine = scheduler(bench, *many)
    once(bench, mine)  # the first pass also looks for other versions
    batches = 1
    while len(fired(bench)) < 120:
        steps = mine.run_once()
        commands: list[Command[Any]] = next(steps)
        assert len(commands) <= 500
        batches += 1
        with pytest.raises(StopIteration):
            steps.send(bench.runner.run_many(commands))
    assert batches <= 5


def test_a_fault_with_one_schedule_stops_no_other(bench: Bench) -> None:
    """As a loader that lets a queue pass that can be none."""
    bad, good = make("@every 1h", queue="a*"), make("@every 1h")
    for one in (bad, good):
        bench.redis.set(keys(bench, one).last, server_now(bench) - 3600)
    mine = scheduler(bench, bad, good)
    once(bench, mine)
    done = once(bench, mine)
    assert (done.next_in_s or 0) > 0.01, "and it rests meanwhile"
    assert fired(bench)


def test_without_schedules_nothing_is_asked_after_the_start(bench: Bench) -> None:
    idle = scheduler(bench)
    once(bench, idle)
    for _ in range(3):
        with pytest.raises(StopIteration):
            next(idle.run_once())


# ---- what is shown ----------------------------------------------------------------------------------


def test_schedules_are_listed_with_what_comes_next_and_what_has_fired(bench: Bench, bench_url: str) -> None:
    one, far = make(name="a"), make("CRON_TZ=Europe/Berlin 0 3 * * *", name="b")
    mine = scheduler(bench, one, far, owner="me")
    once(bench, mine)
    run(bench, mine, until=lambda: fired(bench))
    go_id = "k:@every 9s#00"
    go = '{"kind":"k","queue":"q","spec":"@every 9s","registered_at":1,"last_seen":1}'
    bench.redis.hset(bench.namespace.schedules(""), go_id, go)
    bench.redis.hset(bench.namespace.schedules(""), "junk", b"\xff[")
    with Inspector(bench_url, namespace=bench.namespace.prefix, timeout=LONG_S) as inspector:
        shown = inspector.schedules()
    assert [(s.name, s.id) for s in shown] == [("a", one.id), ("b", far.id), ("", "junk"), ("", go_id)]
    first, second = shown[:2]
    mark = last(bench, one)
    assert first.last_fired == mark
    assert first.leader == second.leader == "me"
    assert len(first.next_times) == 5
    assert first.next_times[0] > server_now(bench) - 2
    assert (first.spec, first.timezone) == ("@every 1s", "")
    assert (second.spec, second.timezone, second.last_fired) == ("0 3 * * *", "Europe/Berlin", None)
    assert shown[3].next_times == (), "never seen by Go's leader"
