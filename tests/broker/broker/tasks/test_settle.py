"""What becomes of the tasks of a dead owner: settle, recover, read_pending.lua and read_entries.lua."""

import json
import time
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest

from chronosd import Inspector
from chronosd.broker.commands import BATCH, BATCH_BYTES
from chronosd.broker.keys import GROUP
from chronosd.broker.tasks import consume, decide, finish, settle
from chronosd.broker.tasks.consume import Fetched
from chronosd.broker.tasks.decide import OVERRAN, OVERRAN_AT_CPU_LIMIT, Action, Death, Policy
from chronosd.broker.tasks.maintenance import renew_leases
from chronosd.broker.tasks.recover import Recovered, Takeover
from chronosd.broker.tasks.recover import recover as take_over
from chronosd.broker.tasks.settle import Settled
from chronosd.config.schema import HistoryConfig
from chronosd.errors import BrokerError, ErrorClass
from chronosd.task import State
from chronosd.values.opaque import OPAQUE
from tests.support.faults.garbage import nested_groups
from tests.support.queues.bench import Bench

DEATH = Death("killed by signal 9 (SIGKILL)", "w1", at=1_700_000_000.5)
RAN = f"was running when its worker died: {DEATH.cause}"
POLICY = Policy(max_crashes=3, backoff=lambda kind, retried: 60.0)


def settled(
    bench: Bench,
    fates: Mapping[bytes, Action],
    otherwise: Action = Action.REQUEUE,
    *,
    others: tuple[Bench, ...] = (),
    death: Death = DEATH,
    policy: Policy = POLICY,
) -> Settled:
    queues = {one.queue.name: one.queue for one in (bench, *others)}
    named = {(bench.queue.name, entry.decode()): fate for entry, fate in fates.items()}
    return bench.runner.drive(settle.settle(queues, "c1", named, otherwise, death, policy))


def attempts(bench: Bench, task_id: str = "a") -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = json.loads(bench.hash(task_id)["attempts"])
    return found


def age(bench: Bench, *runs: Fetched, consumer: str = "c1") -> None:
    """Lets entries look abandoned for an hour."""
    for run in runs:
        bench.redis.xclaim(bench.queue.stream, GROUP, consumer, 0, [run.entry], idle=3_600_000, justid=True)


def recover(
    bench: Bench, cursor: str = "0-0", own: Mapping[str, str] | None = None, count: int = 100
) -> Recovered:
    return bench.runner.drive(take_over(bench.queue, Takeover("rec", 30, POLICY, count), cursor, own or {}))


def test_only_the_tasks_of_a_stopping_daemon_are_recovered_uncharged(bench: Bench) -> None:
    runs = {name: bench.take(name) for name in ("stopped", "crashed")}
    for name, run in runs.items():
        bench.redis.hset(bench.queue.task(name), "run", run.entry)
        renewal = renew_leases(bench.queue, "c1", [run.entry.decode()], is_stopping=name == "stopped")
        assert bench.runner.run(renewal) == []
    age(bench, *runs.values())
    settled = recover(bench).settled
    assert (settled.requeued, settled.retried_ids) == (1, ["crashed"])
    assert not {"crashes", "returned"} & bench.look().hashes["stopped"].keys()


@pytest.mark.parametrize("values", [True, False])
def test_a_settlement_records_the_tasks_that_it_ends(
    bench: Bench, inspector: Inspector, values: bool
) -> None:
    done = bench.take("done", payload=b'{"to":"acme"}')
    dead = bench.take("dead", payload=b"{}", max_retry=0)
    retried = bench.take("retried")
    # the board also says this of an adapter's task that has only retried or expired
    adapted = bench.take("adapted", payload=f'{{"args":"()","{OPAQUE}":""}}'.encode())
    bench.take("requeued")
    fates = dict.fromkeys((done.entry, adapted.entry), Action.COMPLETE)
    fates |= dict.fromkeys((dead.entry, retried.entry), Action.CHARGE)
    death = replace(DEATH, ran_s={("q", dead.entry.decode()): 2.5})
    settled(bench, fates, death=death, policy=replace(POLICY, history=HistoryConfig(values=values)))
    found = inspector.ended_tasks("q").tasks
    assert {(task.id, task.outcome, task.took_s, task.worker, task.ended_at) for task in found} == {
        ("done", "succeeded", None, "w1", DEATH.at),
        ("dead", "archived", 2.5, "w1", DEATH.at),
    }
    texts = {('{"to":"acme"}', "<lost with its worker>", ""), ("{}", "", RAN)} if values else {("", "", "")}
    assert {(task.args, task.result, task.error) for task in found} == texts


def test_a_task_that_has_only_sent_a_message_is_completed_but_is_no_attempt(
    bench: Bench, inspector: Inspector
) -> None:
    sender, other = bench.take("sender"), bench.take("other")
    fates = dict.fromkeys((sender.entry, other.entry), Action.COMPLETE)
    death = replace(DEATH, senders=frozenset({("q", sender.entry.decode())}))
    found = settled(bench, fates, death=death, policy=replace(POLICY, history=HistoryConfig()))
    assert (found.completed, [end.task_id for end in found.ends]) == (2, ["other"])
    assert [task.id for task in inspector.ended_tasks("q").tasks] == ["other"]


def test_a_refused_record_does_not_fail_a_settlement(bench: Bench) -> None:
    bench.redis.set(bench.queue.ended, "text")
    fates = {bench.take().entry: Action.COMPLETE}
    assert settled(bench, fates, policy=replace(POLICY, history=HistoryConfig())) == Settled(completed=1)


def test_every_entry_meets_its_fate_in_one_settlement(bench: Bench) -> None:
    bench.group()
    bench.add("succeeded", "running", "claimed", "stopped", "unlisted")
    runs = {run.task_id: run.entry for run in bench.fetch()}
    found = settled(
        bench,
        {
            runs["succeeded"]: Action.COMPLETE,
            runs["running"]: Action.CHARGE,
            runs["claimed"]: Action.REQUEUE,
            runs["stopped"]: Action.REQUEUE_UNCOUNTED,
        },
    )
    assert found == Settled(completed=1, requeued=3, retried=1)
    assert found.total == 5
    look = bench.look()
    look.check()
    assert sorted(look.waiting) == ["claimed", "running", "stopped", "unlisted"]
    assert {task_id: stored.get("returned") for task_id, stored in look.hashes.items()} == {
        "running": None,
        "claimed": "1",
        "stopped": None,
        "unlisted": "1",
    }
    charged = bench.stored("running")
    assert (charged.retried, charged.last_err) == (1, RAN)
    assert bench.hash("running")["crashes"] == "1"
    assert attempts(bench, "running") == [
        {
            "attempt": 1,
            "at": 1_700_000_000.5,
            "took_s": None,
            "worker": "w1",
            "outcome": "interrupted",
            "error": RAN,
        }
    ]


def test_settling_again_changes_nothing(bench: Bench) -> None:
    run = bench.take("a")
    settled(bench, {run.entry: Action.CHARGE})
    before = bench.look()
    assert settled(bench, {run.entry: Action.CHARGE}).total == 0
    assert bench.look() == before


def test_only_the_dead_consumers_entries_are_settled(bench: Bench) -> None:
    bench.group()
    bench.add("a", "b")
    bench.fetch("c1", count=1)
    bench.fetch("c2", count=1)
    assert settled(bench, {}).requeued == 1
    look = bench.look()
    look.check()
    assert look.active == {"b": "c2"}


def test_the_first_crash_runs_again_at_once_and_a_second_one_after_its_backoff(bench: Bench) -> None:
    run = bench.take("a")
    settled(bench, {run.entry: Action.CHARGE})
    assert bench.look().waiting == ["a"]
    (run,) = bench.fetch()
    assert run.crashes == 1
    settled(bench, {run.entry: Action.CHARGE})
    look = bench.look()
    look.check()
    assert look.sets[State.RETRY]["a"] == pytest.approx(time.time() + 60, abs=5)
    assert [one["attempt"] for one in attempts(bench)] == [1, 2]


def test_a_task_that_crashed_too_often_is_archived_whatever_its_retry_budget(bench: Bench) -> None:
    run = bench.take("a", retried=2)
    bench.redis.hset(bench.queue.task("a"), "crashes", 2)
    assert settled(bench, {run.entry: Action.CHARGE}) == Settled(archived=1, archived_ids=["a"])
    look = bench.look()
    look.check()
    assert look.places("a") == [State.ARCHIVED]
    assert "max_crashes" in bench.stored().last_err
    assert DEATH.cause in bench.stored().last_err
    assert [one["error"] for one in attempts(bench)] == [RAN], "without what becomes of the task"


@pytest.mark.parametrize("no_archive", [False, True])
def test_a_task_whose_retries_are_spent_is_archived_with_the_cause_or_discarded(
    bench: Bench, no_archive: bool
) -> None:
    run = bench.take("a", retried=1, max_retry=1, no_archive=no_archive)
    found = settled(bench, {run.entry: Action.CHARGE})
    look = bench.look()
    look.check()
    if no_archive:
        assert found == Settled(discarded=1)
        assert look.hashes == {}
    else:
        assert found == Settled(archived=1, archived_ids=["a"])
        assert bench.stored().last_err == RAN


def test_crashes_that_do_not_fit_the_message_are_another_tasks(bench: Bench) -> None:
    # chronos-go has stored a new task under the old id and left our fields.
    run = bench.take("a", retried=0)
    bench.redis.hset(bench.queue.task("a"), "crashes", 2)
    assert settled(bench, {run.entry: Action.CHARGE}).retried == 1
    assert bench.hash()["crashes"] == "1"


@pytest.mark.parametrize("stored", ["", "no json", "7", '[{"a":1}]', "\x00", '[{"attempt":1}', "x" * 200_000])
def test_broken_attempts_are_replaced(bench: Bench, stored: str) -> None:
    run = bench.take("a", retried=1)
    bench.redis.hset(bench.queue.task("a"), mapping={"crashes": "x", "attempts": stored, "returned": "y"})
    settled(bench, {run.entry: Action.CHARGE}, death=Death("c" * 9999, "w"))
    (one,) = attempts(bench)
    assert len(one["error"]) == 500


def test_the_culprit_is_told_from_those_that_ran_beside_it(bench: Bench) -> None:
    """After a crash every task that had run in that worker was said to have taken it down."""
    bench.group()
    bench.add("culprit", "beside", "claimed")
    runs = {run.task_id: run.entry for run in bench.fetch()}
    keys = {task_id: (bench.queue.name, entry.decode()) for task_id, entry in runs.items()}
    did = "crashed its worker: killed by signal 11 (SIGSEGV)"
    death = Death(
        "killed by signal 11 (SIGSEGV)",
        "w1",
        stack="Fatal Python error",
        culprits={keys["culprit"]: did},
        ran_s={keys["culprit"]: 1.5, keys["beside"]: 2.5},
    )
    actions = {runs["culprit"]: Action.CHARGE}
    found = settled(bench, actions, Action.REQUEUE_UNCOUNTED, death=death)
    assert (found.retried, found.requeued) == (1, 2)
    (one,) = attempts(bench, "culprit")
    assert (one["outcome"], one["error"], one["took_s"]) == ("crashed", did, 1.5)
    assert bench.hash("culprit")["stack"] == "Fatal Python error"
    (one,) = attempts(bench, "beside")
    ran = "was running when its worker died: killed by signal 11 (SIGSEGV)"
    assert (one["outcome"], one["error"], one["took_s"]) == ("interrupted", ran, 2.5)
    assert not {"stack", "crashes"} & bench.hash("beside").keys()
    assert "attempts" not in bench.hash("claimed"), "it had not begun"


def test_a_task_handed_back_too_often_is_charged(bench: Bench) -> None:
    bench.group()
    bench.add("a")
    for times in range(1, decide.MAX_REQUEUES):
        (run,) = bench.fetch()
        settled(bench, {run.entry: Action.REQUEUE})
        assert bench.hash()["returned"] == str(times)
    (run,) = bench.fetch()
    assert settled(bench, {run.entry: Action.REQUEUE}).retried == 1
    stored = bench.stored()
    assert stored.retried == 1
    assert stored.last_err == f"3 workers died before starting it: {DEATH.cause}"
    assert "returned" not in bench.hash()


@pytest.mark.parametrize("error", [decide.OVERRAN, decide.OVERRAN_AT_CPU_LIMIT], ids=["plain", "with advice"])
def test_an_overrun_is_final_for_a_kind_that_does_not_retry_timeouts(bench: Bench, error: str) -> None:
    bench.group()
    bench.add("a")
    (run,) = bench.fetch()
    death = replace(DEATH, culprits={(bench.queue.name, run.entry.decode()): error})
    policy = replace(POLICY, final_timeouts=frozenset({bench.stored().kind}))
    assert settled(bench, {run.entry: Action.CHARGE}, death=death, policy=policy).archived == 1


def test_a_task_that_never_starts_is_never_charged_here_or_by_another_host(bench: Bench) -> None:
    bench.group()
    bench.add("a")
    for times in range(2 * decide.MAX_REQUEUES):
        (run,) = bench.fetch()
        assert run.requeues == times
        if times % 2:
            age(bench, run)
            assert recover(bench).settled == Settled(requeued=1)
        else:
            assert settled(bench, {run.entry: Action.REQUEUE_UNSTARTED}) == Settled(requeued=1)
    assert bench.stored().retried == 0


def test_a_long_body_that_was_handed_back_too_often_is_charged_and_not_taken_for_garbage(
    bench: Bench,
) -> None:
    bench.group()
    bench.add("first", "long", payload=b'"' + b"x" * (BATCH_BYTES // 4 * 3) + b'"')
    bench.redis.hset(bench.queue.task("long"), "returned", decide.MAX_REQUEUES - 1)
    bench.fetch()
    assert settled(bench, {}, Action.REQUEUE_UNSTARTED) == Settled(requeued=1, retried=1)
    bench.look().check()
    assert bench.stored("long").retried == 1


def test_long_bodies_are_read_singly_and_not_mixed_up_between_queues(bench: Bench, other: Bench) -> None:
    # Two queues may have entries of the same id, made in the same millisecond.
    long = b'"' + b"x" * (BATCH_BYTES // 4 * 3) + b'"'
    for one, kind in ((bench, "mine"), (other, "others")):
        one.group()
        one.add("first", payload=long, kind=kind)
        one.add("second", payload=long, kind=kind)
        one.redis.delete(one.queue.stream)
        one.group()
        for entry, task_id in (("7-1", "first"), ("7-2", "second")):
            one.redis.xadd(one.queue.stream, {"task_id": task_id}, id=entry)
        assert len(one.fetch()) == 2
    found = settled(bench, {}, otherwise=Action.CHARGE, others=(other,))
    assert found == Settled(retried=4)
    for one, kind in ((bench, "mine"), (other, "others")):
        one.look().check()
        assert {one.stored(task_id).kind for task_id in ("first", "second")} == {kind}


def test_more_than_a_page_of_entries_is_settled(bench: Bench) -> None:
    bench.group()
    ids = [f"t{i}" for i in range(BATCH + 7)]
    bench.add(*ids)
    bench.fetch(count=len(ids))
    assert settled(bench, {}).requeued == len(ids)
    look = bench.look()
    look.check()
    assert sorted(look.waiting) == sorted(ids)
    assert look.owned == {}


@pytest.mark.parametrize("fate", list(Action), ids=lambda fate: fate.value)
def test_deleted_tasks_ghost_entries_and_entries_without_a_task_are_cleared(
    bench: Bench, fate: Action
) -> None:
    bench.group()
    bench.add("deleted", "ghost", "odd", "sound")
    bench.redis.xadd(bench.queue.stream, {"foo": "bar"})
    runs = {run.task_id: run for run in bench.fetch()}
    bench.redis.delete(bench.queue.task("deleted"), bench.queue.task("odd"))
    bench.redis.set(bench.queue.task("odd"), "x")
    bench.redis.xdel(bench.queue.stream, runs["ghost"].entry)
    found = settled(bench, {}, otherwise=fate)
    # the sound one is dead-lettered with the record if it was cancelled
    assert (found.dropped, found.archived) == (3, 2 if fate is Action.CANCEL else 1)
    assert bench.look().owned == {}
    assert bench.redis.get(bench.queue.task("odd")) == b"x"
    record = bench.stored(f"undecodable-{runs[''].entry.decode()}")
    assert record.kind == finish.UNDECODABLE_KIND


@pytest.mark.parametrize("raw", [b"\xff{", nested_groups(150), nested_groups(450)], ids=["", "150", "450"])
def test_an_undecodable_message_is_archived_as_it_is_with_the_reason(bench: Bench, raw: bytes) -> None:
    """One with groups nested 127 deep or more ended the whole settlement, and every later one: what its
    worker had held beside it was never recovered."""
    run, neighbour = bench.take("a"), bench.take("b")
    bench.redis.hset(bench.queue.task("a"), "msg", raw)
    found = settled(bench, {run.entry: Action.CHARGE, neighbour.entry: Action.CHARGE})
    assert (found.archived_ids, found.retried_ids) == (["a"], ["b"])
    look = bench.look()
    look.check()
    assert look.places("a") == [State.ARCHIVED]
    assert bench.redis.hget(bench.queue.task("a"), "msg") == raw
    assert "undecodable" in bench.hash()["error"]


def test_a_success_that_died_before_its_acknowledgement_releases_its_lock(bench: Bench) -> None:
    lock = f"{bench.namespace.prefix}:{{q}}:unique:mail:send:00"
    bench.redis.set(lock, "a", px=600_000)
    run = bench.take("a", unique_key=lock)
    assert settled(bench, {run.entry: Action.COMPLETE}) == Settled(completed=1)
    assert not bench.redis.exists(lock)
    assert bench.look().hashes == {}


def test_what_a_blocking_read_delivered_to_the_dead_is_returned(bench: Bench) -> None:
    bench.group()
    bench.add("a")
    bench.block("c1")
    assert settled(bench, {}).requeued == 1
    look = bench.look()
    look.check()
    assert look.waiting == ["a"]


def test_a_queue_that_cannot_be_settled_is_named_and_the_others_are_settled(
    bench: Bench, other: Bench
) -> None:
    run = bench.take("a")
    other.group()
    other.redis.delete(other.queue.stream)
    found = settled(bench, {run.entry: Action.CHARGE}, others=(other,))
    assert found.retried == 1
    assert found.errors.keys() == {"other"}
    assert found.errors["other"].trouble is ErrorClass.RECREATE


def test_a_stale_snapshot_moves_nothing(bench: Bench) -> None:
    # Between the look and the move the task ended, or was recovered and runs elsewhere.
    bench.group()
    bench.add("ended", "elsewhere")
    runs = {run.task_id: run for run in bench.fetch()}
    steps = settle.settle({"q": bench.queue}, "c1", {}, Action.CHARGE, DEATH, POLICY)
    commands = steps.send(bench.runner.run_many(next(steps)))
    bench.done(runs["ended"])
    bench.run(finish.requeue(bench.queue, [finish.Requeued(runs["elsewhere"].entry, "elsewhere")]))
    bench.fetch("c2")
    before = bench.look()
    with pytest.raises(StopIteration) as end:
        steps.send(bench.runner.run_many(commands))
    assert end.value.value.lost == 2
    assert bench.look() == before


def test_recovery_leaves_fresh_entries_alone(bench: Bench) -> None:
    bench.take("a")
    found = recover(bench)
    assert (found.cursor, found.claimed, found.settled) == ("0-0", 0, Settled())
    assert bench.look().active == {"a": "c1"}


def test_recovery_charges_what_had_run_and_returns_what_had_not(bench: Bench) -> None:
    bench.group()
    bench.add("ran", "fetched", "blocked")
    runs = bench.fetch(count=2)
    entry = bench.block()
    bench.run(consume.mark_running(bench.queue, [(runs[0].entry, "ran")]))
    age(bench, *runs, Fetched(entry, "blocked", None, 0, 0))
    found = recover(bench)
    assert found.claimed == 3
    assert found.settled == Settled(retried=1, requeued=2)
    look = bench.look()
    look.check()
    assert sorted(look.waiting) == ["blocked", "fetched", "ran"]
    assert bench.stored("ran").retried == 1
    assert "lease" in bench.stored("ran").last_err
    assert bench.stored("fetched").retried == 0


def test_recovery_gives_back_what_this_hosts_boards_hold(bench: Bench) -> None:
    bench.group()
    bench.add("mine", "lost")
    mine, lost = bench.fetch()
    age(bench, mine, lost)
    found = recover(bench, own={mine.entry.decode(): "c1"})
    assert found.claimed == 1
    look = bench.look()
    look.check()
    assert look.active == {"mine": "c1"}
    assert bench.done(mine) == []


def test_the_cursor_is_carried_so_that_orphans_behind_live_entries_are_found(bench: Bench) -> None:
    bench.group()
    ids = [f"t{i:03}" for i in range(300)]
    bench.add(*ids)
    runs = bench.fetch(count=300)
    age(bench, *runs[-50:])
    cursor, rounds = "0-0", 0
    recovered = 0
    while True:
        found = recover(bench, cursor, count=10)
        recovered += found.claimed
        cursor, rounds = found.cursor, rounds + 1
        if cursor == "0-0":
            break
    assert recovered == 50
    assert rounds > 1
    look = bench.look()
    look.check()
    assert sorted(look.waiting) == ids[-50:]


def test_recovery_counts_and_clears_entries_that_were_deleted_while_pending(bench: Bench) -> None:
    bench.group()
    bench.add("ghost", "sound")
    ghost, sound = bench.fetch()
    age(bench, ghost, sound)
    bench.redis.xdel(bench.queue.stream, ghost.entry)
    found = recover(bench)
    assert (found.settled.dropped, found.settled.requeued) == (1, 1)
    assert bench.look().owned == {}


def test_recovery_of_a_queue_without_its_group_raises_and_the_cursor_stays_valid(bench: Bench) -> None:
    with pytest.raises(BrokerError) as caught:
        recover(bench, "5-1")
    assert caught.value.trouble is ErrorClass.RECREATE


def test_an_owner_that_lives_after_all_cannot_end_the_new_run(bench: Bench) -> None:
    run = bench.take("a")
    age(bench, run)
    recover(bench)
    (anew,) = bench.fetch("c2")
    assert bench.done(run) == [run.entry]
    found: Any = bench.look()
    found.check()
    assert found.active == {"a": "c2"}
    assert bench.done(anew) == []


def test_a_fetch_tells_whether_the_last_crash_was_a_kill_for_the_timeout(bench: Bench) -> None:
    policy = Policy(max_crashes=9, backoff=lambda kind, retried: 0.0)
    run, found = bench.take("a"), []
    for error in (OVERRAN, "crashed its worker", OVERRAN_AT_CPU_LIMIT):
        death = Death("killed", "w1", culprits={(bench.queue.name, run.entry.decode()): error})
        settled(bench, {run.entry: Action.CHARGE}, death=death, policy=policy)
        (run,) = bench.fetch()
        found.append(run.has_overrun)
    assert found == [True, False, True]
