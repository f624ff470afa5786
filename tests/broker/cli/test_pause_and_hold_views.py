"""Holds and paused kinds as operators see and end them: commands, `task show`, doctor and the console."""

import html
import json
import shlex
import time

import pytest
from click.testing import CliRunner

from chronosd import Inspector
from chronosd.broker import server
from chronosd.broker.key_limits import KeyLimit
from chronosd.broker.tasks.limits import Limit
from chronosd.cli.queue import queue
from chronosd.inspector.doctor.finding import is_alerted, without_held_backlogs
from tests.support.interfaces.operator import button, operator_at, submit
from tests.support.interfaces.views import page, shown
from tests.support.queues.indexed import Indexed
from tests.support.waiting import LONG_S


@pytest.fixture
def q(bencher):
    """The queue ``default``, which a daemon has announced."""
    bench = bencher("default")
    bench.redis.sadd(bench.namespace.queues, "default")
    bench.run(server.announce(bench.namespace, "here-1", 30, ["default"]))
    daemons = bench.namespace.daemons  # a busy machine must not let it lapse
    bench.redis.zadd(daemons, dict.fromkeys(bench.redis.zrange(daemons, 0, -1), time.time() + 600))
    return Indexed(bench)


@pytest.fixture
def inspector(bench_url, namespace):
    with Inspector(bench_url, namespace=namespace, timeout=LONG_S) as inspector:
        yield inspector


@pytest.fixture
def run(bench_url, namespace):
    """Runs ``chronosd queue`` with the rest of a shell line, and returns its output or its error."""

    def run(line):
        result = CliRunner().invoke(
            queue, [*shlex.split(line), "--redis", bench_url, "--namespace", namespace]
        )
        return result.output + str(result.exception or "")

    return run


@pytest.fixture
def anna(bench_url, namespace, tmp_path):
    return operator_at(bench_url, namespace, tmp_path)


@pytest.fixture
def bob(anna, bench_url, namespace, tmp_path):
    return operator_at(bench_url, namespace, tmp_path)


def why(inspector, task_id):
    return {reason.code: reason for reason in inspector.why_waiting(inspector.show_task("default", task_id))}


def findings(inspector):
    return {finding.code: finding for finding in inspector.examine(deep=True).findings if finding.queue}


def command_in(remedy):
    return remedy.partition("chronosd queue ")[2].partition(";")[0]


def logged(inspector):
    return [(action.action, action.detail) for action in reversed(inspector.actions())]


# -- holds -----------------------------------------------------------------------------------------------


def test_resuming_ends_only_a_pause_and_the_flag_only_holds(q, run, inspector):
    q.hold("crm")
    run("pause default")
    assert run("resume default") == "queue default: resumed\n"
    assert run("resume default") == "queue default: not paused\n"
    assert inspector.queue_stats("default").holds == 1
    run("pause default")
    assert run("resume default --holds") == "queue default: holds ended\n"
    assert json.loads(run("resume default --holds --json")) == [{"queue": "default", "changed": False}]
    stats = inspector.queue_stats("default")
    assert (stats.paused, stats.holds) == (True, 0)
    assert [action for action, _ in logged(inspector)] == [
        *("queue pause", "queue resume", "queue pause", "queue resume --holds")
    ]


def test_the_second_operator_who_presses_resume_ends_no_hold(q, inspector, anna, bob):
    q.hold("crm")
    inspector.pause("default")
    first, second = (button(operator.get("/queues/default"), "resume") for operator in (anna, bob))
    assert "Queue default is resumed" in submit(anna, first)
    assert "Queue default was not paused" in submit(bob, second)
    assert inspector.queue_stats("default").holds == 1


def test_ending_the_holds_on_a_stale_page_lifts_no_pause(q, inspector, anna, bob):
    q.hold("crm")
    stale, other = anna.get("/queues/default"), bob.get("/queues/default")
    assert "is paused: running tasks finish" in submit(bob, button(other, "pause"))
    assert "holds of queue default have ended" in submit(anna, button(stale, "end-holds"))
    stats = inspector.queue_stats("default")
    assert (stats.paused, stats.holds) == (True, 0)
    assert "Queue default had no holds" in submit(bob, button(other, "end-holds"))
    assert "Queue default was already paused" in submit(anna, button(stale, "pause"))


def test_all_holds_are_counted_and_the_longest_are_listed(q, run, inspector, bench_url, namespace):
    for number in range(12):
        q.hold("crm", f"key{number:02}", duration_s=3000 - 100 * number)
    listings = [run("show default"), page(bench_url, namespace, "/queues/default")]
    counts = [run("ls"), page(bench_url, namespace, "/"), findings(inspector)["held"].problem]
    for view in (*listings, *counts):
        assert "12 holds" in view
        assert "crm with key key00 held for" in view
    for view in listings:
        assert ("key09 held" in view, "key10" in view, "and 2 more" in view) == (True, False, True)


def test_every_remedy_of_a_hold_ends_it(q, run, inspector, anna):
    q.add("a1", kind="crm")
    q.hold("crm")
    remedies = [why(inspector, "a1")["held"].remedy, findings(inspector)["held"].remedy]
    assert {command_in(remedy) for remedy in remedies} == {"resume default --holds"}
    assert "queue resume default --holds" in run("show default")
    submit(anna, button(anna.get("/tasks/default/a1"), "end-holds"))
    assert q.fetch() == ["a1"]


# -- paused kinds ----------------------------------------------------------------------------------------


def test_commands_pause_and_resume_a_kind_and_are_logged(q, run, inspector):
    q.add("a1", kind="crm")
    assert run("pause default --kind crm") == "queue default, kind crm: paused\n"
    assert run("pause default --kind crm") == "queue default, kind crm: already paused\n"
    assert run("resume default") == "queue default: not paused\n"
    assert q.fetch() == []
    (row,) = json.loads(run("resume default --kind crm --json"))
    assert row == {"queue": "default", "kind": "crm", "paused": False, "changed": True}
    assert run("resume default --kind crm") == "queue default, kind crm: not paused\n"
    assert q.fetch() == ["a1"]
    assert logged(inspector) == [("queue pause", "kind 'crm'"), ("queue resume", "kind 'crm'")]


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("pause default --kind typo", "no handler is known for kind 'typo'"),
        ("pause default --kind ''", "must not be empty"),
        ("pause default --kind crm --for 5m", "--for requires --key"),
        ("pause default --kind crm --key a", "either --key or --kind"),
        ("pause default other --kind crm", "no queue 'other'"),
        ("resume default --kind crm --holds", "at most one of"),
        ("resume default --key a --holds", "at most one of"),
        ("resume default other --holds", "no queue 'other'"),
    ],
)
def test_a_wrong_command_changes_nothing(q, run, inspector, line, message):
    q.add("a1", kind="crm")
    q.hold("crm")
    assert message in run(line)
    assert not inspector.actions()


def test_the_refusal_of_an_unknown_kind_names_a_command_that_pauses_it(q, run, inspector):
    run(command_in(run("pause default --kind later")))
    assert inspector.queue_stats("default").paused_kinds == ("later",)


def test_with_django_a_name_covers_its_priority_levels(bencher, bench_url, namespace, inspector, tmp_path):
    def run(line):
        return CliRunner().invoke(queue, [*line.split(), "-c", str(tmp_path / "c.yaml")]).output

    settings = {"redis": bench_url, "namespace": namespace, "queues": ["default"], "django": "site.settings"}
    (tmp_path / "c.yaml").write_text(json.dumps(settings | {"handlers": {"crm": "jobs:a"}}))
    high = Indexed(bencher("default.high"))
    high.redis.sadd(high.bench.namespace.queues, "default.high")
    high.add("_1", kind="crm")
    high.hold("crm")
    assert "queue default.high, kind crm: paused" in run("pause default --kind crm")
    assert "crm held for" in run("ls")
    assert "queue default.high: holds ended" in run("resume default --holds")
    assert high.fetch() == []
    run("resume default --kind crm")
    assert high.fetch() == ["_1"]


def test_every_view_shows_a_paused_kind_beside_its_hold(q, run, inspector, anna, bench_url, namespace):
    q.add("a1", kind="crm")
    q.pause_kind("crm")
    q.hold("crm")
    assert q.fetch() == []
    assert "crm paused" in run("ls")
    assert "crm paused" in page(bench_url, namespace, "/")
    assert "crm is paused" in page(bench_url, namespace, "/queues/default")
    assert "queue resume default --kind crm" in run("show default")
    assert 'value="resume-kind"' in anna.get("/tasks/default/a1").text
    assert "its kind 'crm' is paused" in shown(bench_url, namespace, "a1")
    reasons, finding = why(inspector, "a1"), findings(inspector)["key-paused"]
    assert list(reasons) == ["key-paused", "held"]
    assert finding.problem == "kind 'crm' is paused indefinitely, and has at least 1 pending task"
    assert command_in(finding.remedy) == command_in(reasons["key-paused"].remedy)
    run(command_in(finding.remedy))
    assert list(why(inspector, "a1")) == ["held"]


def test_a_task_behind_a_paused_kind_in_its_ordered_key_names_the_cause(q, inspector):
    q.limit(ordered=True)
    q.add("a1", kind="crm")
    q.add("a2")
    assert list(why(inspector, "a2")) == ["backlog"]
    q.pause_kind("crm")
    assert q.fetch() == []
    reason = why(inspector, "a2")["ordered"]
    assert (reason.task_id, command_in(reason.remedy)) == ("a1", "resume default --kind crm")


@pytest.mark.parametrize("is_ordered", [False, True])
@pytest.mark.parametrize("pauses", [["key"], ["kind"], ["key", "kind"]], ids=" and ".join)
def test_a_paused_kind_counts_and_alerts_like_a_paused_key(q, inspector, pauses, is_ordered):
    q.add("a1", kind="crm")
    q.add("b1", kind="mail" if pauses[1:] else "crm", key="b" if pauses[1:] else "a")
    q.redis.delete(q.queue.stream)
    for number, task_id in enumerate(("a1", "b1")):
        q.redis.xadd(q.queue.stream, {"task_id": task_id}, id=f"{int(time.time() - 2000) * 1000}-{number}")
    q.bench.group()
    if is_ordered:
        q.limit(ordered=True)
    if "key" in pauses:
        inspector.pause_key("default", "a")
    if "kind" in pauses:
        inspector.pause_kind("default", "mail" if pauses[1:] else "crm")
    q.hold("unrelated")
    assert q.fetch() == []
    assert inspector.queue_stats("default").oldest_pending_s >= 2000
    found = findings(inspector)
    assert "is paused until resumed" in found["behind"].problem
    alerted = [finding for finding in without_held_backlogs(list(found.values())) if is_alerted(finding)]
    assert [(finding.code, finding.count) for finding in alerted] == [("key-paused", 2)]


def test_two_operators_pause_and_resume_a_kind(q, inspector, anna, bob):
    def pause(operator, kind):
        return submit(operator, [*button(operator.get("/queues/default"), "pause-kind"), ("kind", kind)])

    refused = anna.post("/do", [*button(anna.get("/queues/default"), "pause-kind"), ("kind", "kk")]).text
    assert "Not done: no handler is known for kind 'kk' (did you mean 'k'?)" in html.unescape(refused)
    assert '<input name="kind" value="kk"' in refused
    assert "Kind k is paused" in pause(anna, "k ")
    assert "Kind k was already paused" in pause(bob, "k")
    assert inspector.queue_stats("default").paused_kinds == ("k",)
    first, second = (button(operator.get("/queues/default"), "resume-kind") for operator in (anna, bob))
    assert "Kind k is resumed" in submit(anna, first)
    assert "Kind k was not paused" in submit(bob, second)


def test_resuming_a_paused_kind_as_a_key_names_the_right_command(q, run):
    q.limit({"crm": KeyLimit(5)})
    q.add("a1", kind="crm")
    q.pause_kind("crm")
    assert "queue resume default --kind crm" in run("resume default --key crm")


def test_the_name_of_a_kind_is_escaped(q, bench_url, namespace):
    q.pause_kind(kind := "<b>x")
    q.hold(kind)
    for path in ("/", "/queues/default"):
        text = page(bench_url, namespace, path)
        assert (kind in text, html.escape(kind) in text) == (False, True)


def test_with_per_kind_one_form_pauses_any_kind_or_a_listed_kind_for_a_while(q, inspector, anna):
    q.limit({"listed": KeyLimit(max_in_flight=1)})
    assert anna.get("/queues/default").text.count(">Pause kind<") == 1
    for kind, duration in (("k", ""), ("listed", "1h")):
        submit(anna, [*button(anna.get("/queues/default"), "pause-kind"), ("kind", kind), ("for", duration)])
    assert inspector.queue_stats("default").paused_kinds == ("k",)
    assert inspector.queue_keys("default", key="listed").keys[0].paused_until


# -- rates -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("code", ["queue-rate", "key-rate"])
def test_a_task_at_a_rate_limit_says_when_the_next_start_is_allowed(q, inspector, code):
    if code == "key-rate":
        q.limit(rate_limit="2/h")
    q.add("a1", "a2")
    assert q.fetch(limit=Limit(interval_us=1800e6) if code == "queue-rate" else None) == ["a1"]
    left = why(inspector, "a2")[code].text.partition("; it allows the next start in ")[2]
    assert left.startswith(("30m", "29m", "28m"))
