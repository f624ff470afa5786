"""Which findings become alerts, and which daemon sends them."""

import math
import time
from dataclasses import replace
from itertools import combinations
from pathlib import Path

import orjson
import pytest

from chronosd.broker.admin.daemons import AwaitedTask, Daemon, DaemonKind, Incidents, Skip
from chronosd.broker.admin.outages import note_outages
from chronosd.broker.tasks.attempts import TaskAttempt
from chronosd.codes import CODES
from chronosd.config.load import parse
from chronosd.inspector.alerts.selection import shared_sightings, unread_alerts
from chronosd.inspector.alerts.state import Alert, AlertState, Entry
from chronosd.inspector.alerts.store import Shared, take_alerts
from chronosd.inspector.doctor.examine import examine
from chronosd.inspector.doctor.failures import KindFailures
from chronosd.inspector.doctor.finding import Expected, Finding, problems
from chronosd.inspector.doctor.schedules import check_blocked_schedules
from chronosd.inspector.doctor.tasks import _decisions, check_tasks, recent_dead_letters
from chronosd.task import State
from tests.support.queues.backlog import add_backlog
from tests.support.queues.task_states import every_state, put_in
from tests.support.waiting import wait_until


def expected_with(alerts):
    text = f"queues: [q]\nhandlers: [tasks]\nalerts: {{to: 'json://chat', {alerts}}}"
    return Expected.of(parse(text, source="chronos.yaml", base=Path("/"), env={}))


def sightings_of(bench, *findings, wait="1h", daemons=(), ignore="[]"):
    expected = expected_with(f"wait: {wait}, ignore: {ignore}")
    return bench.runner.drive(shared_sightings(bench.namespace, findings, daemons, expected, time.time()))


def alerts_of(bench, *findings, **options):
    return [seen.alert for seen in sightings_of(bench, *findings, **options) if not seen.delay_s]


def examined(bench, *codes, wait="1s"):
    found = examine(bench.runner, bench.namespace, expected_with(f"wait: {wait}")).findings
    return [finding for finding in found if finding.code in codes]


def finding(code, **fields):
    return Finding(code, "", "", "q", **fields)


@pytest.mark.parametrize(
    ("found", "alerts"),
    [
        ([finding("slow-task", is_error=False), finding("blocking")], []),
        ([finding("failing", is_error=False, count=4)], []),
        ([finding("failing", is_error=False, count=5)], [Alert("failing", "q", count=5)]),
        ([finding("failing", count=1), finding("retrying", count=7)], [Alert("failing", "q", count=8)]),
        ([finding("daemon-failing", daemon="web-7")], [Alert("daemon-failing", "q", host="web")]),
    ],
    ids=["healthy", "Celery polls", "Celery fails", "two stages", "one daemon"],
)
def test_only_harmful_findings_become_alerts(bench, found, alerts):
    assert alerts_of(bench, *found) == alerts


@pytest.mark.parametrize("is_reload", [False, True])
def test_a_wait_for_a_long_task_is_no_alert_without_a_backlog(bench, is_reload):
    task = AwaitedTask("q", "a", "export", 900, 900, is_reload)
    assert alerts_of(bench, daemons=[Daemon("web-7", "reloading", awaited_task=task)]) == []


def add_waiting(bench, waited_s, *kinds):
    """Pending tasks whose entries are so old."""
    add_backlog(bench.redis, bench.queue, [(kind, waited_s) for kind in kinds])


@pytest.mark.parametrize("code", ["unserved", "no-group"])
def test_a_backlog_is_reported_only_after_its_wait(bench, code):
    if code != "no-group":
        bench.group()
    add_waiting(bench, 600, "a")
    (backlog,) = examined(bench, code)
    assert alerts_of(bench, backlog, wait="9m") == [Alert(code, "q", count=1)]
    assert sightings_of(bench, backlog, wait="11m") == sightings_of(bench, backlog, wait="false") == []


def test_a_backlog_names_the_main_kind_of_its_oldest_tasks_which_is_no_part_of_its_name(bench):
    bench.group()
    add_waiting(bench, 600, *["invoice"] * 7, *["stock:push"] * 94, *["resize"] * 300)
    bench.redis.xreadgroup("chronos", "web-1-0.1", {bench.queue.stream: ">"}, count=1)
    (backlog,) = examined(bench, "behind")
    assert backlog.problem.endswith("; kind 'stock:push' has 94 of the 100 oldest tasks")
    (alert,) = alerts_of(bench, backlog, wait="9m")
    assert (alert.detail, alert.name) == ("main kind stock:push among the oldest", Alert("behind", "q").name)
    assert alerts_of(bench, backlog, finding("key-paused", is_error=False, count=400), wait="9m") == []


@pytest.mark.parametrize(("kind", "words"), [("mail", "the same"), ("scan", "a backlog")])
def test_doctor_does_not_give_the_main_kind_of_one_backlog_to_another(kind, words):
    first = finding("behind", main_kind="mail")
    (problem,) = problems([first, *(replace(first, queue=queue, main_kind=kind) for queue in "rst")])
    assert f"; {words} in 3 more queues: " in problem.what


def test_overdue_tasks_are_reported_only_after_their_wait(bench):
    put_in(bench, State.SCHEDULED, "a")
    bench.redis.zadd(bench.queue.scheduled, {"a": time.time() - 1800})
    (late,) = examined(bench, "late")
    assert [len(alerts_of(bench, late, wait=wait)) for wait in ("29m", "31m")] == [1, 0]


@pytest.mark.parametrize(
    ("waited_s", "options", "delays_s"),
    [
        (2 * 86_400, {}, [0]),
        (3500, {}, [math.inf]),
        (2 * 86_400, {"wait": "false"}, []),
        (2 * 86_400, {"ignore": "[paused, memory]"}, []),
    ],
)
def test_tasks_in_a_paused_queue_are_reported_after_an_hour(bench, waited_s, options, delays_s):
    bench.group()
    add_waiting(bench, waited_s, *["a"] * 200)
    bench.redis.sadd(bench.namespace.paused, "q")
    seen = sightings_of(bench, *examined(bench, "paused"), **{"wait": "5m", **options})
    assert [(found.alert, found.delay_s) for found in seen] == [
        (Alert("paused", "q", count=200), delay_s) for delay_s in delays_s
    ]


@pytest.mark.parametrize(("code", "delay_s"), [("key-paused", 3600), ("schedule-no-handler", 300)])
def test_a_problem_of_unknown_age_must_be_seen_for_its_whole_wait(bench, code, delay_s):
    (seen,) = sightings_of(bench, finding(code, is_error=False, count=1), wait="5m")
    assert seen.delay_s == delay_s


@pytest.mark.parametrize(("since_s", "wait", "count"), [(40, "5m", 0), (310, "5m", 1), (310, "false", 1)])
def test_a_kind_without_a_handler_is_reported_after_the_wait(bench, since_s, wait, count):
    put_in(bench, State.RETRY, "a", kind="renamed")
    bench.redis.hset(bench.queue.task("a"), "unknown_since", time.time() - since_s)
    assert len(alerts_of(bench, *examined(bench, "unknown-kind"), wait=wait)) == count


@pytest.mark.parametrize(
    ("outcomes", "gap_s", "free_starts", "postponed_s"),
    [
        ("p", 3600, 1, None),
        ("pp", 600, 2, 600),
        ("ppfp", 600, 3, None),
        ("p" * 10, 10, 10, None),
        ("p" * 10, 10, 61, 600),
        ("p" * 10, 10, 0, 7200),
    ],
    ids=["once", "twice", "a failure between", "briefly", "beyond the stored attempts", "Celery's"],
)
def test_a_task_is_a_problem_if_it_is_still_postponed_after_the_wait(
    bench, outcomes, gap_s, free_starts, postponed_s
):
    now, words = time.time(), {"p": "postponed", "f": "failed"}
    attempts = [
        TaskAttempt(1, now - gap_s * (len(outcomes) - number), 0, "w", words[letter], "busy")
        for number, letter in enumerate(outcomes, 1)
    ]
    put_in(bench, State.RETRY, *"abcde", last_err="RetryIn: busy")
    stored = {
        "attempts": orjson.dumps(attempts),
        "free_starts": free_starts,
        "enqueued_at": int(now - 7200) * 1000,
    }
    for task_id in "abcde":
        assert examined(bench, "postponed", wait="5m") == [], "a few tasks may poll"
        bench.redis.hset(bench.queue.task(task_id), mapping=stored)
    found = examined(bench, "postponed", wait="5m")
    assert [finding.waited_s for finding in found] == pytest.approx([postponed_s] * bool(postponed_s), abs=1)
    assert len(alerts_of(bench, *found, wait="5m")) == len(found)


def test_an_alert_has_the_size_of_the_set_from_which_its_sample_was_taken(bench):
    put_in(bench, State.RETRY, *(f"t{number}" for number in range(150)), retried=5, last_err="OSError: down")
    (alert,) = alerts_of(bench, *examined(bench, "failing"))
    assert (alert.count, alert.read, alert.total) == (100, 100, 150)


def test_a_task_that_is_read_in_two_states_is_counted_once(bench):
    put_in(bench, State.RETRY, "a", kind="renamed")
    bench.redis.hset(bench.queue.task("a"), "unknown_since", time.time())
    bench.redis.zadd(bench.queue.scheduled, {"a": time.time() + 60})
    assert [found.count for found in examined(bench, "unknown-kind")] == [1]


def test_sleeping_tasks_do_not_count_as_growth(bench):
    put_in(bench, State.RETRY, *(f"t{number}" for number in range(100)), retried=5, last_err="OSError: down")
    put_in(bench, State.RETRY, *(f"z{number}" for number in range(200)))
    (alert,) = alerts_of(bench, *examined(bench, "failing"))
    assert (alert.count, alert.total) == (100, 100)


def test_a_kind_without_a_handler_is_found_behind_sleeping_tasks_and_stays_a_problem(bench):
    put_in(bench, State.RETRY, *(f"sleeping-{number}" for number in range(250)))
    put_in(bench, State.RETRY, "unknown", kind="renamed", last_err="no handler")
    bench.redis.hset(bench.queue.task("unknown"), "unknown_since", time.time() - 310)
    bench.redis.zunionstore(bench.queue.retry, {bench.queue.retry: 0.5})  # all are due, in the same order
    (alert,) = alerts_of(bench, *examined(bench, "unknown-kind"), wait="5m")
    assert (alert.kind, alert.count) == ("renamed", 1)
    state = AlertState([Entry(alert, 0, "New")])
    assert bench.runner.drive(unread_alerts(bench.namespace, state, [])) == [alert]


def put_behind_sleepers(bench, sleepers, *ids, **changes):
    """Failed tasks that are due after so many sleeping ones."""
    put_in(bench, State.RETRY, *ids, last_err="OSError: down", **changes)
    bench.redis.zunionstore(bench.queue.retry, {bench.queue.retry: 1.001})
    put_in(bench, State.RETRY, "sleeping")
    asleep = bench.redis.hgetall(bench.queue.task("sleeping"))
    with bench.redis.pipeline(transaction=False) as pipeline:
        for number in range(sleepers):
            pipeline.hset(bench.queue.task(f"z{number}"), mapping=asleep)
            pipeline.zadd(bench.queue.retry, {f"z{number}": time.time() + 600})
        pipeline.execute()


@pytest.mark.parametrize(("failures", "counts"), [({"mail:send": KindFailures(attempts=1)}, [1]), ({}, [])])
def test_a_failing_task_is_sought_behind_sleeping_tasks_only_if_a_daemon_has_seen_a_failure(
    bench, failures, counts
):
    put_behind_sleepers(bench, 900, "failing", retried=5)
    assert [
        found.count for found in bench.runner.drive(check_tasks(bench.queue, Expected(), failures))
    ] == counts


def test_a_kind_without_a_handler_is_found_behind_failing_tasks(bench):
    put_in(bench, State.RETRY, *(f"t{number}" for number in range(120)), retried=5, last_err="OSError: down")
    put_in(bench, State.RETRY, "unknown", kind="renamed", last_err="no handler")
    bench.redis.hset(bench.queue.task("unknown"), "unknown_since", time.time() - 310)
    assert [found.kinds for found in examined(bench, "unknown-kind")] == [("renamed",)]


def test_the_running_retries_of_an_outage_that_is_over_are_no_problem(bench):
    kinds = [DaemonKind("q", "mail:send", 8, 8, is_failing=True)]
    bench.runner.run_many(note_outages(bench.namespace, kinds, time.time()))
    put_in(bench, State.ACTIVE, "a", retried=1, last_err="OSError: down")
    store_attempts(bench, "a", ["failed"], time.time() - 60)
    assert examined(bench, "retrying") == []


def test_a_problem_that_one_pass_has_seen_does_not_confirm_itself(bench):
    put_in(bench, State.ACTIVE, "a", retried=1, last_err="OSError: down")
    state = AlertState([Entry(Alert("schedule-blocked", "q", sample="a"), 0)])
    assert bench.runner.drive(unread_alerts(bench.namespace, state, [])) == []


def test_a_unique_schedule_is_blocked_from_its_tasks_first_failure_and_not_from_its_start(bench):
    put_in(bench, State.RETRY, "a", retried=1, last_err="OSError: down")
    bench.redis.hset(bench.queue.task("a"), "enqueued_at", int(time.time() - 86_400) * 1000)
    store_attempts(bench, "a", ["failed"], time.time() - 4)
    daemon = Daemon("a-1", incidents=Incidents(skips=(Skip("sync", "q", "a"),)))
    (found,) = bench.runner.drive(check_blocked_schedules(bench.queue, [daemon]))
    assert 4 <= found.waited_s < 3600


@pytest.mark.parametrize(("sleepers", "counted"), [(5000, "5 tasks have failed"), (10_100, "7 attempts")])
def test_the_search_goes_further_in_an_outage_and_then_relies_on_the_counters(bench, sleepers, counted):
    put_behind_sleepers(bench, sleepers, *"abcde", retried=1)
    (found,) = bench.runner.drive(check_tasks(bench.queue, Expected(), {"mail:send": KindFailures(True, 7)}))
    assert (found.code, counted in found.problem) == ("retrying", True)


def store_attempts(bench, task_id, outcomes, at, free_starts=0):
    attempts = [TaskAttempt(1, at, 0, "w", outcome, "down") for outcome in outcomes]
    fields = {"attempts": orjson.dumps(attempts), "free_starts": free_starts}
    bench.redis.hset(bench.queue.task(task_id), mapping=fields)


@pytest.mark.parametrize(
    ("failures", "failed_s", "is_found"),
    [(60, 3600, True), (4, 3600, False), (60, 600, False)],
    ids=["in the outage", "too few for an outage", "an occasional failure after it"],
)
def test_a_task_that_failed_in_an_outage_is_a_problem_while_it_waits(bench, failures, failed_s, is_found):
    kinds = [DaemonKind("q", "mail:send", failures, failures, is_failing=True)]
    bench.runner.run_many(note_outages(bench.namespace, kinds, time.time() - 3300))
    put_in(bench, State.RETRY, "a", retried=1, last_err="OSError: down")
    store_attempts(bench, "a", ["failed"], time.time() - failed_s)
    assert len(examined(bench, "retrying")) == is_found


@pytest.mark.parametrize(
    ("outcomes", "free_starts", "is_failing"),
    [
        (["failed"] * 3 + ["postponed"] * 2, 2, False),
        (["postponed"] * 10, 40, False),
        (["postponed"] * 3, 0, True),
        (["postponed", "failed", "failed", "failed"], 1, True),
    ],
    ids=["polls after its failures", "has polled for long", "RetryIn uses retries", "fails after polling"],
)
def test_a_task_that_has_recovered_and_polls_is_not_failing(bench, outcomes, free_starts, is_failing):
    put_in(bench, State.RETRY, "a", retried=3, last_err="RetryIn: not yet")
    store_attempts(bench, "a", outcomes, time.time(), free_starts)
    assert len(examined(bench, "failing")) == len(kept_open(bench, "failing", "a")) == is_failing


def kept_open(bench, code, task_id):
    state = AlertState([Entry(Alert(code, "q", sample=task_id), 0, "New")])
    return bench.runner.drive(unread_alerts(bench.namespace, state, []))


@every_state
@pytest.mark.parametrize("code", ["failing", "schedule-blocked"])
def test_a_reported_task_keeps_its_problem_open_until_it_has_ended(bench, code, state):
    put_in(bench, state, "a", retried=1, last_err="OSError: down")
    assert len(kept_open(bench, code, "a")) == (state not in (State.ARCHIVED, State.COMPLETED))
    assert kept_open(bench, code, "gone") == []


def test_a_finding_hides_another_only_if_it_is_reported_itself(bench):
    put_in(bench, State.ARCHIVED, "a", last_err="OSError: down")
    expected = expected_with("wait: 5m")

    def reported(*codes):
        findings = [finding(code, is_error=False, count=7, waited_s=7200.0) for code in codes]
        seen = bench.runner.drive(shared_sightings(bench.namespace, findings, (), expected, time.time()))
        return {one.alert.name for one in seen if one.delay_s < math.inf}

    alone = {code: reported(code) for code in CODES}
    hidden = {
        (code, other)
        for code, other in combinations(CODES, 2)
        if not alone[code] | alone[other] <= reported(code, other)
    }
    assert all(alone[code] and alone[other] and reported(code, other) for code, other in hidden)
    assert hidden == {("behind", "key-paused")}


@pytest.mark.parametrize(("count", "delay_s"), [(49, 300), (50, 0)])
def test_many_expired_tasks_are_reported_at_once(bench, count, delay_s):
    (seen,) = sightings_of(bench, finding("expiring", is_error=False, count=count), wait="5m")
    assert seen.delay_s == delay_s


def test_the_crashes_of_a_poison_task_are_not_counted_as_dead_letters_too(bench):
    put_in(bench, State.ARCHIVED, "a", kind="export", last_err="crashed")
    bench.redis.hset(bench.queue.task("a"), "crashes", 3)
    poison = finding("poison", is_error=False, kinds=("export",), count=1)
    assert alerts_of(bench, poison) == [Alert("poison", "q", "export", count=1, total=1, read=1)]


@pytest.mark.parametrize(("count", "age_s", "is_many"), [(101, 0, True), (100, 0, False), (101, 3700, False)])
def test_more_than_100_handled_failures_in_an_hour_are_reported(bench, count, age_s, is_many):
    put_in(bench, State.ARCHIVED, "a")
    _, (letter,) = bench.runner.drive(recent_dead_letters(bench.queue))
    found = _decisions("q", [replace(letter, decision="handled", at=time.time() - age_s)] * count)
    assert [alert.code for alert in alerts_of(bench, *found)] == ["many-handled-failures"] * is_many


def test_an_alert_names_the_pool_that_does_not_run(bench):
    found = Finding("pool-not-running", "", "", pool="heavy")
    assert alerts_of(bench, found) == [Alert("pool-not-running", pool="heavy")]


def test_another_daemon_takes_over_from_a_leader_that_hangs(bench):
    def leader(daemon, lease_s):
        return bench.run(take_alerts(bench.namespace, daemon, [], lease_s, ["a-1", "b-1"])).leader

    assert [leader("a-1", 600), leader("b-1", 600), leader("a-1", 0.01)] == ["a-1"] * 3
    wait_until(lambda: leader("b-1", 600) == "b-1")
    assert leader("a-1", 60) == "a-1", "a lease of ten times its length is void"
    assert bench.redis.ttl(bench.namespace.alerts) > 0


@pytest.mark.parametrize(
    ("names", "backup_leader"), [("a-1 a-2 b-1 b-2", "b-1"), ("a-1 a-2", "a-2"), ("a-1", "")]
)
def test_the_backup_leader_is_on_another_host_if_there_is_one(names, backup_leader):
    assert Shared(0, "a-1", daemons=dict.fromkeys(names.split(), (0, []))).backup_leader == backup_leader
