"""What doctor says of a server and its queues, one planted fault at a time."""

import re
import time
import tracemalloc
import uuid
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
import redis as redis_py

from chronosd import Client, Inspector
from chronosd.broker import server
from chronosd.broker.admin.action_log import Action, write_action
from chronosd.broker.connection.sync_runner import SyncRunner
from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.broker.keys import GROUP, Namespace
from chronosd.broker.server import ServerInfo
from chronosd.broker.tasks import consume, finish
from chronosd.broker.tasks.attempts import attempt_fields
from chronosd.broker.tasks.decide import Policy
from chronosd.broker.tasks.finish import Archived, Retried
from chronosd.broker.tasks.recover import Takeover, recover
from chronosd.broker.tasks.schedule import Schedule, lease_schedules, release_schedules
from chronosd.cli.main import main
from chronosd.config import cron
from chronosd.inspector.doctor.examine import examine
from chronosd.inspector.doctor.finding import Expected, Finding, Problem
from chronosd.inspector.doctor.queues import check_queue, check_service
from chronosd.inspector.doctor.server import (
    check_clock,
    check_rights,
    check_schedules,
    check_server,
    commands_used,
)
from chronosd.inspector.doctor.tasks import check_tasks
from chronosd.task import State
from chronosd.wording import counted
from tests.support.daemons.daemon import ROOT
from tests.support.manual.documents import acl_rules
from tests.support.queues.bench import Bench
from tests.support.servers.plain_client import connect
from tests.support.waiting import LONG_S, wait_until


def attended(bench: Bench, **expected: float) -> list[Finding]:
    return bench.runner.drive(check_service(bench.queue, Expected(**expected)))


def seen(bench: Bench, kinds: frozenset[str] | None = None) -> list[Finding]:
    return bench.runner.drive(check_tasks(bench.queue, Expected(kinds=kinds), {}))


def old(bench: Bench, age_s: float, *ids: str) -> None:
    """Ready tasks that have waited for so long."""
    for task_id in ids:
        bench.add(task_id)
        (last, _), *_ = bench.redis.xrevrange(bench.queue.stream, count=1)  # type: ignore[misc]
        bench.redis.xdel(bench.queue.stream, last)
    bench.redis.delete(bench.queue.stream)
    at_ms = int((time.time() - age_s) * 1000)
    for number, task_id in enumerate(ids):
        bench.redis.xadd(bench.queue.stream, {"task_id": task_id}, id=f"{at_ms}-{number + 1}")
    bench.group()


def test_the_examination_keeps_no_long_arguments_in_memory(bench: Bench, bench_url: str) -> None:
    """Sixty tasks with ten megabytes each took 700 MB, also in the process that serves the console."""
    with Client(bench_url, namespace=bench.namespace.prefix, timeout=LONG_S) as client:
        for _ in range(60):
            client.enqueue("k", "x" * 1_000_000, queue="q")
    tracemalloc.start()
    try:
        seen(bench)
        assert tracemalloc.get_traced_memory()[1] < 40_000_000
    finally:
        tracemalloc.stop()


def test_a_paused_queue_is_told_of_only_if_it_has_work(bench: Bench) -> None:
    bench.redis.sadd(bench.namespace.paused, "q")
    bench.group()
    assert attended(bench) == []
    bench.add("a", "b")
    bench.add("c", delay_ms=60_000)
    (finding,) = attended(bench)
    assert (finding.code, finding.is_error) == ("paused", False)
    assert "it holds 2 pending tasks and 1 scheduled task" in finding.problem
    assert "chronosd queue resume q" in finding.remedy


def test_a_paused_queue_is_told_of_with_who_paused_it_and_when(bench: Bench) -> None:
    """A queue had been paused the day before, and doctor said only that it was."""
    bench.group()
    bench.add("a")
    bench.redis.sadd(bench.namespace.paused, "q")
    for queue, user in (("q", "anna@web1"), ("other", "bob@web1")):
        bench.run(write_action(bench.namespace, Action("queue pause", queue, user=user)))
    (finding,) = attended(bench)
    assert re.match(r"the queue was paused \S+ ago by anna@web1: it holds 1 pending task", finding.problem)


def test_work_that_no_worker_asks_for_is_an_error(bench: Bench) -> None:
    old(bench, 60, "a")
    (finding,) = attended(bench)
    assert (finding.code, finding.is_error) == ("unserved", True)
    assert "1 task is pending, the oldest for 1m" in finding.problem
    old(bench, 60, "b", "c")
    bench.fetch(count=1)
    assert attended(bench) == [], "somebody asks"


def test_a_queue_that_is_far_behind_is_a_warning(bench: Bench) -> None:
    old(bench, 600, "a", "b")
    bench.fetch(count=1)
    (finding,) = attended(bench)
    assert (finding.code, finding.is_error) == ("behind", False)
    assert "1 task is pending, the oldest for 10m" in finding.problem


def test_a_queue_that_go_servers_work_on_is_a_warning(bench: Bench) -> None:
    """Their janitor deleted dead letters that chronos.yaml said to keep for 90 days."""
    bench.group()
    bench.redis.xgroup_createconsumer(bench.queue.stream, GROUP, "host-1f2e3d4c-0.1")
    assert attended(bench) == []
    bench.redis.xgroup_createconsumer(bench.queue.stream, GROUP, str(uuid.uuid4()))
    (finding,) = attended(bench)
    assert (finding.code, finding.is_error) == ("chronos-go", False)
    assert finding.problem.startswith("1 chronos-go server may delete this queue's dead letters after 7 days")
    assert "ArchivedRetention" in finding.remedy


def test_what_the_dead_hold_is_told_before_it_counts_as_stuck(bench: Bench) -> None:
    bench.take("a")
    assert attended(bench) == [], "its consumer was heard of just now"
    (finding,) = wait_until(lambda: attended(bench, recover_min_idle_s=0.05))
    assert (finding.code, finding.is_error) == ("ageing", False)
    assert finding.problem.startswith("worker c1 holds 1 task and has been silent for")
    assert "will recover the tasks within 15s" in finding.remedy


def crashed(worker: str, error: str = "crashed its worker: killed by signal 11 (SIGSEGV)") -> dict[str, Any]:
    return attempt_fields(1, 1.0, None, worker, "crashed", error)


def test_tasks_that_crash_workers_are_one_finding_for_each_kind(bench: Bench) -> None:
    """Twelve tasks of one kind filled the screen, and the command that should have listed the rest of them
    listed dead letters only, while most were to run again."""
    bench.group()
    for number in range(5):
        run = bench.take(f"t{number}")
        message = bench.message(f"t{number}", last_err="ValueError: later")
        fields = {"crashes": 3, **crashed("w1")}
        bench.run(finish.archive(bench.queue, [Archived(run.entry, f"t{number}", message, fields)]))
    (finding,) = seen(bench)
    assert (finding.code, finding.is_error) == ("poison", False), "it can do no harm any more"
    how = "crashed its worker: killed by signal 11 (SIGSEGV)"
    assert finding.problem == (
        f"kind 'mail:send' {how}; the task is archived; 4 more tasks of this kind had the same problem"
    ), "a later error is kept apart"
    assert f"chronosd task show q {finding.task_id}" in finding.remedy
    assert finding.remedy.endswith("for the commands: chronosd task errors q")
    run = bench.take("again")
    fields = {"crashes": 1, **crashed("w2")}
    bench.run(finish.retry(bench.queue, [Retried(run.entry, "again", bench.message("again"), 60, fields)]))
    (finding,) = seen(bench)
    assert (finding.task_id, finding.is_error) == ("again", True)
    assert "5 more tasks" in finding.problem


def test_tasks_that_ran_beside_a_crash_are_counted_and_no_one_is_advised_to_end_them(bench: Bench) -> None:
    """After a SIGKILL each task of that worker was an error, with the advice to cancel it."""
    bench.group()
    error = "was running when its worker died: killed by signal 9 (SIGKILL)"
    for name in "ab":
        run = bench.take(name)
        fields = {"crashes": 1, **attempt_fields(1, 1.0, 0.5, "w1", "interrupted", error)}
        bench.run(finish.retry(bench.queue, [Retried(run.entry, name, bench.message(name), 60, fields)]))
    (finding,) = seen(bench)
    assert (finding.code, finding.is_error, finding.task_id) == ("interrupted", False, "")
    assert finding.problem.startswith("2 tasks were running when a worker died, and will run again")
    assert "cancel" not in finding.remedy


@pytest.mark.parametrize(
    ("max_retry", "max_crashes", "code"),
    [(0, 3, "new-dead-letters"), (0, 1, "new-dead-letters"), (1, 3, "new-dead-letters"), (2, 3, "poison")],
)
def test_a_bystander_without_retries_left_is_not_called_poison(bench, max_retry, max_crashes, code):
    bench.group()
    bench.add("a", max_retry=max_retry)
    for _ in range(max_retry + 1):
        bench.forward(State.RETRY)
        (run,) = bench.fetch()
        bench.run(consume.mark_running(bench.queue, [(run.entry, "a")]))
        bench.runner.drive(
            recover(bench.queue, Takeover("r", 0, Policy(max_crashes, lambda *_: 0.0)), "0-0", {})
        )
    assert [one.code for one in seen(bench)] == [code]


def test_tasks_of_a_lost_host_are_not_said_to_have_met_a_dead_worker_of_this_one(bench: Bench) -> None:
    """The advice was to look for "worker died" in a log that only the lost host had."""
    run = bench.take("a")
    bench.run(consume.mark_running(bench.queue, [(run.entry, "a")]))
    policy = Policy(3, lambda _kind, _retried: 60.0)
    assert bench.runner.drive(recover(bench.queue, Takeover("r", 0, policy), "0-0", {})).settled.retried == 1
    (finding,) = seen(bench)
    assert (finding.code, finding.is_error) == ("host-lost", False)
    assert finding.problem.startswith("1 task was running on a host that died or lost its connection")
    assert "chronosd queue show q" in finding.remedy


def test_a_task_that_was_interrupted_and_fails_later_is_not_said_to_crash_workers(bench: Bench) -> None:
    run = bench.take("a")
    fields = {"crashes": 1, **attempt_fields(1, 1.0, 0.5, "w1", "interrupted", "was running ...")}
    bench.run(finish.retry(bench.queue, [Retried(run.entry, "a", bench.message("a"), 0, fields)]))
    (run,) = bench.fetch()
    fields = attempt_fields(2, 2.0, 0.5, "w2", "failed", "ValueError: no")
    bench.run(finish.archive(bench.queue, [Archived(run.entry, "a", bench.message("a"), fields)]))
    assert [one.code for one in seen(bench)] == ["new-dead-letters"]


def test_kinds_that_fail_again_and_again_are_errors(bench: Bench) -> None:
    """While a task failed again and again, doctor said "no errors"."""
    for name, retried in (("a", 2), ("b", 3), ("c", 7)):
        run = bench.take(name)
        message = bench.message(name, retried=retried, last_err=f"OSError: disk {retried} is full")
        bench.run(finish.retry(bench.queue, [Retried(run.entry, name, message, 60)]))
    finding, newer = seen(bench)
    assert (finding.code, finding.is_error) == ("failing", True)
    assert (newer.code, newer.count) == ("retrying", 1), "the remedy runs this task too"
    assert (
        finding.problem
        == "2 tasks have failed 3 times or more: kind 'mail:send', last error: OSError: disk … is full"
    )
    assert "chronosd task show q c" in finding.remedy


def test_new_dead_letters_are_counted_by_error(bench: Bench) -> None:
    """500 mails had died in the night, and `doctor` found no errors."""
    bench.group()
    errors = ["SMTPError: refused user 1", "ValueError: no", "SMTPError: refused user 2"]
    for number, error in enumerate(errors):
        run = bench.take(f"t{number}")
        message = bench.message(f"t{number}", last_err=error)
        bench.run(finish.archive(bench.queue, [Archived(run.entry, f"t{number}", message)]))
    finding, rare = seen(bench)
    assert (rare.count, rare.problem.rpartition("; ")[2]) == (1, "kind 'mail:send': ValueError: no")
    assert (finding.code, finding.is_error) == ("new-dead-letters", False)
    assert finding.problem.startswith("2 tasks were archived after failures in the last 24h, the latest ")
    assert finding.problem.endswith("; kind 'mail:send': SMTPError: refused user …")
    assert "chronosd task errors q --since 24h" in finding.remedy


def archive_all(bench: Bench, name: str, count: int, error: str, fields: Any = None, **changes: Any) -> None:
    bench.add(*(f"{name}{number}" for number in range(count)))
    moves = [
        Archived(run.entry, run.task_id, bench.message(run.task_id, last_err=error, **changes), fields or {})
        for run in bench.fetch(count=count)
    ]
    bench.run(finish.archive(bench.queue, moves))


def test_dead_letters_are_counted_exactly(bench: Bench) -> None:
    bench.group()
    for name, count in (("A", 200), ("B", 60), ("C", 25)):
        archive_all(bench, name, count, f"{name}Error")
    assert [one.problem.partition(" were")[0] for one in seen(bench)] == ["200 tasks", "60 tasks", "25 tasks"]


def test_counts_from_a_sample_are_lower_bounds_and_name_the_sample(bench: Bench, monkeypatch) -> None:
    monkeypatch.setattr("chronosd.inspector.doctor.tasks._DEAD_LETTERS", 150)
    bench.group()
    archive_all(bench, "a", 200, "OSError")
    archive_all(bench, "b", 110, "", {"error": "expired"})
    failed, sample = seen(bench)
    assert failed.problem.startswith("at least 40 tasks were archived after failures")
    assert Problem((failed,)).failures == "at least 40 dead letters in the last 24 hours"
    assert sample.problem == "310 tasks were archived in the last 24h; only the newest 150 were read"


@pytest.mark.parametrize(("count", "start"), [(99, "99 tasks are"), (150, "at least 100 tasks are")])
def test_a_count_of_waiting_tasks_from_a_sample_is_a_lower_bound(bench: Bench, count, start) -> None:
    bench.group()
    bench.add(*map(str, range(count)))
    (unknown,) = seen(bench, frozenset({"other"}))
    assert unknown.problem.startswith(start)


def attempt(outcome: Any) -> dict[str, Any]:
    return attempt_fields(1, 0, 0, "worker", outcome, '"outcome":"cancelled"')


@pytest.mark.parametrize(
    ("error", "fields", "retried", "reported"),
    [
        ("cancelled", attempt("failed"), 0, "failed: cancelled"),
        ("expired", attempt("failed"), 0, "failed: expired"),
        ("cancelled", {"cancel": "1-0", **attempt("cancelled")}, 0, None),
        ("cancelled", {"cancel": "1-0"}, 0, None),  # version 0.1 stored no attempts
        ("OSError", {"error": "cancelled"}, 1, None),
        ("OSError", {"cancel": "1-0", **attempt("failed")}, 0, "OSError"),  # before the request arrived
        ("", {"error": "expired"}, 0, None),
        ("busy", {"error": "expired"}, 0, None),  # RetryIn(charge=False)
        ("OSError", {"error": "expired"}, 1, "OSError"),
        ("OSError", {"error": "expired", "crashes": 2}, 2, "OSError"),
        ("no handler", {"error": "expired", "unknown_since": 1}, 0, "no handler"),
    ],
)
def test_how_a_task_ended_decides_whether_it_failed_and_not_its_error(
    bench: Bench, error, fields, retried, reported
) -> None:
    bench.group()
    archive_all(bench, "a", 1, error, fields, retried=retried, max_retry=5)
    assert [one.pattern.text for one in seen(bench)] == ([reported] if reported else [])


def test_a_worker_that_drains_for_long_is_not_taken_for_dead(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a reload beside an hour-long task, `doctor` advised to delete the consumer of its worker."""
    monkeypatch.setattr("chronosd.inspector.doctor.queues._GONE_S", -1.0)
    bench.done(bench.take("a", consumer="host-1234-0.1"))
    for daemons, is_told in (((), True), (("host-1234",), False)):
        found = bench.runner.drive(check_queue(bench.queue, Expected(daemons=daemons)))
        assert ("consumers-left" in {one.code for one in found}) is is_told


def no_group(bench: Bench, expected: Expected) -> Finding:
    found = bench.runner.drive(check_queue(bench.queue, expected))
    return next(one for one in found if one.code == "no-group")


def test_a_mistyped_queue_or_kind_is_answered_with_the_right_name(bench: Bench) -> None:
    """The remedies for a mistyped queue were to serve it "or" to delete its tasks."""
    bench.add("a", kind="mial:send")
    (finding,) = seen(bench, frozenset({"mail:send"}))
    assert finding.problem.endswith("has no handler here (did you mean 'mail:send'?)")
    expected = Expected(queues=("q1",))
    finding = no_group(bench, expected)
    assert finding.problem.endswith("waiting in it (did you mean 'q1'?)")
    assert finding.remedy.startswith("fix the queue name in the program that enqueues these tasks")
    found = {one.code: one for one in bench.runner.drive(check_queue(bench.queue, Expected()))}
    assert found["no-group"].remedy == "start a daemon that has q under `queues`"


def test_before_the_first_start_a_configured_queue_only_needs_its_daemon(bench: Bench) -> None:
    bench.add("a")
    finding = no_group(bench, Expected(queues=("q", "q1")))
    assert finding.line == (
        "no daemon has ever served this queue, and 1 task is waiting in it; start the daemon: chronosd run"
    )


def test_old_dead_letters_are_history(bench: Bench) -> None:
    run = bench.take("a")
    bench.run(finish.archive(bench.queue, [Archived(run.entry, "a", bench.message("a"), {"crashes": 3})]))
    bench.redis.zadd(bench.queue.archived, {"a": time.time() - 2 * 86_400})
    assert seen(bench) == []


def test_a_handler_that_blocks_is_named_once_for_its_kind(bench: Bench) -> None:
    bench.take("a")
    bench.take("b")
    report = b'{"at":1,"seconds":7.5,"worker":"h-0.1","stack":"..."}'
    for task_id in "ab":
        bench.redis.hset(bench.queue.task(task_id), "blocked", report)
    (finding,) = seen(bench)
    assert (finding.code, finding.is_error) == ("blocking", True)
    assert "blocked the event loop of h-0.1 for 7.5s" in finding.problem
    bench.redis.hset(bench.queue.task("a"), "blocked", "{")
    assert seen(bench)[0].task_id == "b", "half a report is none"


def test_kinds_without_handler_are_counted_among_what_waits(bench: Bench) -> None:
    bench.add("a", "b", kind="other")
    bench.add("c", kind="known")
    (finding,) = seen(bench, frozenset({"known"}))
    assert "2 tasks are of kind 'other'" in finding.problem
    assert seen(bench, None) == []


def test_a_replica_is_told_of_with_its_primary(fresh_bench: Bench) -> None:
    """Every write failed, and doctor said only that the daemon could not reach the server."""
    fresh_bench.redis.replicaof("127.0.0.1", 1)
    found = check_server(fresh_bench.run(server.info()))
    assert (found[0].code, found[0].is_error) == ("replica", True)
    assert "replica of 127.0.0.1:1" in found[0].problem
    assert "REPLICAOF NO ONE" in found[0].remedy


def test_a_server_that_cannot_write_and_clocks_that_disagree_are_told_of() -> None:
    info = ServerInfo("9.0", "x", 1.0, "noeviction", True, write_errors="aof_last_write_status")
    assert [one.code for one in check_server(info)] == ["cannot-persist"]
    assert check_clock(1000.0, 1001.0) == []
    assert "5s behind the server's" in check_clock(1000.0, 1005.0)[0].problem
    assert "5s ahead of the server's" in check_clock(1005.0, 1000.0)[0].problem


@pytest.mark.parametrize(
    ("number", "what", "verb", "text"),
    [
        (1, "task", "", "1 task"),
        (0, "task", "is", "0 tasks are"),
        (1, "entry", "has", "1 entry has"),
        (2, "entry", "has", "2 entries have"),
    ],
)
def test_numbers_agree_with_their_words(number: int, what: str, verb: str, text: str) -> None:
    assert counted(number, what, verb) == text


@pytest.fixture
def user(server: EmbeddedServer, redis: redis_py.Redis, namespace: str) -> Iterator[str]:
    """A user of the test's own who may do everything in the namespace."""
    name = f"u{namespace}"
    redis.execute_command("ACL", "SETUSER", name, "on", ">secret", f"~{namespace}:*", "+@all")
    yield name
    redis.execute_command("ACL", "DELUSER", name)


def as_user(url: str, name: str) -> SyncRunner:
    return SyncRunner(url.replace("unix://", f"unix://{name}:secret@"), timeout_s=LONG_S)


def test_rights_that_are_missing_are_named_and_nothing_is_changed(
    bench_url: str, redis: redis_py.Redis, user: str, namespace: str, bench: Bench
) -> None:
    before = bench.redis.dbsize()
    runner = as_user(bench_url, user)
    keys = Namespace(namespace)
    assert runner.drive(check_rights(keys)) == []
    redis.execute_command("ACL", "SETUSER", user, "-xautoclaim", "-hset", "-xgroup")
    (finding,) = runner.drive(check_rights(keys))
    missing = "XAUTOCLAIM, XGROUP|CREATE, XGROUP|DELCONSUMER, XGROUP|SETID, HSET"
    assert f"the user {user!r} may not run {missing}" in finding.problem
    rights = "+xautoclaim '+xgroup|create' '+xgroup|delconsumer' '+xgroup|setid' +hset"
    assert finding.remedy == f"redis-cli ACL SETUSER {user} {rights}"
    redis.execute_command("ACL", "SETUSER", user, "resetkeys", "~elsewhere:*", "+@all")
    (finding,) = runner.drive(check_rights(keys))
    assert f"may not use the keys of namespace {namespace}" in finding.problem
    # where even the question is refused, what is executed leaves nothing
    redis.execute_command("ACL", "SETUSER", user, "allkeys", "-multi")
    assert runner.drive(check_rights(keys)) == []
    assert bench.redis.dbsize() == before
    runner.close()


def test_every_command_that_is_used_is_asked_for() -> None:
    """Six were not, of which pauses, schedules and groups make use: doctor found nothing missing."""
    broker, inspector = ROOT / "chronosd" / "broker", ROOT / "chronosd" / "inspector"
    used = {
        name
        for path in (*broker.rglob("*.lua"), *broker.rglob("*.py"), *inspector.rglob("*.py"))
        for name in re.findall(
            r"(?:redis\.p?call|redis_command)\(\s*(?:\*\()?['\"]([A-Z]+)", path.read_text()
        )
    }
    asked = {str(words[0]) for words in commands_used("k")}
    # the first three ask for the rights, SCAN is doctor's own, and without CLUSTER no node of one is found
    # no ACL restricts HELLO
    assert used - asked == {"ACL", "CONFIG", "MULTI", "DISCARD", "SCAN", "CLUSTER", "HELLO"}


def test_the_rights_that_the_manual_grants_are_enough(
    bench_url: str, redis: redis_py.Redis, user: str, namespace: str
) -> None:
    rules = [rule.replace("~chronos:", f"~{namespace}:") for rule in acl_rules()]
    redis.execute_command("ACL", "SETUSER", user, "reset", *rules, ">secret")
    runner = as_user(bench_url, user)
    assert runner.drive(check_rights(Namespace(namespace))) == []
    runner.close()


@pytest.mark.parametrize("configured", [("mine",), ("theirs", "mine"), None])
def test_a_user_of_single_queues_gets_the_findings_on_those(bench_url, bench, user, namespace, configured):
    keys, redis = Namespace(namespace), bench.redis
    redis.sadd(keys.queues, "mine", "theirs")
    redis.set(keys.queue("mine").retry, "of the wrong type")
    redis.execute_command("ACL SETUSER", user, "resetkeys", f"~{namespace}:[^{{]*", f"~{namespace}:{{mine}}*")
    with closing(as_user(bench_url, user)) as runner:
        findings = examine(runner, keys, Expected(queues=configured)).findings
    assert ("wrong-type", "mine") in [(one.code, one.queue) for one in findings]
    denied = {one.queue: one.is_error for one in findings if one.code == "no-permission"}
    assert denied.pop("theirs") is (configured != ("mine",))
    assert bool(denied) is (configured != ("mine",))


def test_a_user_who_may_only_ping_is_told_what_is_missing(
    bench_url: str, redis: redis_py.Redis, user: str, namespace: str
) -> None:
    redis.execute_command("ACL", "SETUSER", user, "-@all", "+ping", "+select")
    runner = as_user(bench_url, user)
    found = examine(runner, Namespace(namespace), Expected())
    assert not found.is_sound
    assert [one.code for one in found.findings] == ["no-permission"]
    assert "INFO" in found.findings[0].problem
    runner.close()


@pytest.mark.parametrize(
    ("name", "right"), [("queues", "set"), ("paused", "set"), ("daemons", "zset"), ("schedules", "hash")]
)
def test_a_shared_key_of_another_type_is_named(bench: Bench, name: str, right: str) -> None:
    """Whatever was asked first failed, and did not say over which key."""
    key = f"{bench.namespace.prefix}:{name}"
    bench.redis.delete(key)
    bench.redis.set(key, "x")
    found = examine(bench.runner, bench.namespace, Expected(), deep=True)
    assert [one.problem for one in found.findings if one.code == "wrong-type"] == [
        f"{key} is a string, but must be a {right}"
    ]
    assert not found.is_sound


def test_keys_of_a_queue_beside_its_tasks_are_looked_at_too(bench: Bench) -> None:
    bench.add("a")
    bench.redis.lpush(bench.queue.rate, "x")
    bench.redis.set(bench.queue.cancelled, "x")
    found = examine(bench.runner, bench.namespace, Expected(queues=[bench.queue.name]))
    wrong = {one.problem for one in found.findings if one.code == "wrong-type"}
    assert wrong == {
        f"{bench.queue.rate} is a list, but must be a string",
        f"{bench.queue.cancelled} is a string, but must be a zset",
    }


@pytest.mark.parametrize("mark", ["ahead", "nan", "soon", "list"])
def test_a_schedule_that_a_mark_holds_up_is_named(bench: Bench, mark: str) -> None:
    one = Schedule("nightly", "report", "q", cron.parse("@every 10s"), b"{}", "skip")
    bench.run(lease_schedules(bench.namespace, "d", [(one, None)], by="", refresh=True))
    assert bench.runner.drive(check_schedules(bench.namespace)) == []
    last = bench.namespace.schedule(one.id, "").last
    bench.redis.delete(last)
    if mark == "list":
        bench.redis.rpush(last, "x")
    else:
        bench.redis.set(last, int(time.time()) + 86400 if mark == "ahead" else mark)
    told = examine(bench.runner, bench.namespace, Expected()).findings
    (found,) = [one for one in told if last in one.line]
    assert found.is_error
    assert found.code == ("wrong-type" if mark == "list" else "schedule-mark")


def test_running_daemons_whose_schedules_differ_only_in_their_arguments_are_named(bench: Bench) -> None:
    def run_on(host: str, name: str, since: int, spec: str = "@every 10s") -> Schedule:
        one = Schedule(name, "report", "q", cron.parse(spec), b'{"since":%d}' % since, "skip")
        bench.run(lease_schedules(bench.namespace, host, [(one, None)], by=f"{host}:c.yaml", refresh=True))
        bench.redis.persist(bench.namespace.schedule(one.id, "q").lease)  # as its daemon would renew it
        return one

    def told() -> list[Finding]:
        found = examine(bench.runner, bench.namespace, Expected()).findings
        return [one for one in found if one.code == "schedule-differs"]

    run_on("a", "nightly", 1)
    run_on("b", "nightly", 1)
    run_on("b", "on purpose", 2)
    run_on("c", "nightly", 3, "@every 20s")
    assert told() == []
    differing = run_on("d", "nightly", 4)
    (found,) = told()
    assert not found.is_error
    assert "nightly has different arguments in 2 running daemons" in found.problem
    assert "(b:c.yaml, d:c.yaml)" in found.problem
    bench.run(release_schedules(bench.namespace, "d", "q", [differing.id], forget=False))
    assert told() == []


def test_a_refused_login_is_a_finding(fresh_server, capsys):
    with redis_py.Redis.from_url(fresh_server.url) as admin:
        admin.config_set("requirepass", "secret")
        try:
            assert main(["doctor", "--redis", fresh_server.url]) == 1
        finally:
            admin.config_set("requirepass", "")
    said = capsys.readouterr().out
    assert said.startswith("error: Redis rejected the login; its queues and tasks were not checked; NOAUTH")
    assert "redis.password_file" in said


@pytest.mark.parametrize(
    ("options", "denied", "is_advised"),
    [([], [], True), (["--rename-command", "CONFIG", "other"], [], False), ([], ["-config"], False)],
)
def test_config_set_is_advised_only_where_it_is_allowed(tmp_path, options, denied, is_advised):
    settings = ["--appendonly", "no", "--maxmemory-policy", "volatile-lru", "--maxmemory", "1"]
    with EmbeddedServer(tmp_path / "state", extra_args=settings + options) as one, connect(one.url) as admin:
        admin.execute_command("ACL", "SETUSER", "default", *denied)
        with Inspector(one.url, timeout=LONG_S) as inspector:
            found = {finding.code: finding for finding in inspector.examine().findings}
    for code, words in [("eviction", "noeviction"), ("no-aof", "appendonly"), ("memory", "maxmemory")]:
        assert words in found[code].remedy
        assert any("CONFIG SET" in line for line in found[code].commands) is is_advised


def test_scripts_that_may_not_call_info_are_reported(tmp_path, monkeypatch):
    """Only managed services forbid it in scripts alone. Here it has a name that scripts do not know."""
    info = server.info()
    info.words = ("other",)
    monkeypatch.setattr(server, "info", lambda: info)
    with (
        EmbeddedServer(tmp_path / "state", extra_args=["--rename-command", "INFO", "other"]) as one,
        Inspector(one.url, timeout=LONG_S) as inspector,
    ):
        (finding,) = [found for found in inspector.examine().findings if "Filling" in found.problem]
    assert (finding.code, finding.is_error) == ("missing-command", False)
