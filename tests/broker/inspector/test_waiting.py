"""What operators see of several open waits, of rejected signals, and of the stored errors of steps."""

import json
import re
import time
from dataclasses import replace

import pytest

from chronosd import Chain, Group, ResultTimeout, Signal
from chronosd.broker.key_limits import KeyLimit, KeyLimits
from chronosd.broker.keys import Field
from chronosd.broker.tasks import finish
from chronosd.broker.tasks.index import store_key_limits
from chronosd.broker.tasks.steps import FORGOTTEN, Wait, error_field, sleep_until
from chronosd.handlers.outcome import Rejected
from chronosd.inspector import OpenWait
from tests.support.interfaces.views import page, shown
from tests.support.queues.sleepers import Gatherer, store
from tests.support.servers.round_trips import counted_round_trips

MARKUP = "<script>alert(1)</script>"


def timeout_of(parent):
    with pytest.raises(ResultTimeout) as raised:
        parent.flow.client.result(parent.id, timeout=0)
    return str(raised.value)


def test_all_waits_are_shown(parent, inspector, bench_url, namespace):
    now = round(time.time())
    children = parent.children(2)
    first, second = (wait.child for wait in children.values())
    napping, abandoned = Wait(until=now + 600, is_sleep=True), Wait(until=now + 60)
    store(parent, {"step:nap": napping.encode(), "step:abandoned": abandoned.encode()})
    parent.sleep_in(children | {"approve": Wait(until=now + 7200), "reject": Wait()})

    task = inspector.find_task(parent.id)
    assert task.waits == (
        OpenWait("child 0", "subtask", None, first),
        OpenWait("child 1", "subtask", None, second),
        OpenWait("approve", "signal", now + 7200, signal="approve"),
        OpenWait("reject", "signal", signal="reject"),
        OpenWait("nap", "sleep", now + 600),
    )
    assert (task.waits_for, task.waits_until, task.next_deadline) == ("child 0", None, now + 600)
    assert (task.steps, task.sleeps, task.current_sleep) == ({}, {}, None)
    as_json = json.loads(shown(bench_url, namespace, parent.id, "--json"))
    assert as_json["waits"][2] == {
        "name": "approve",
        "kind": "signal",
        "until": now + 7200,
        "workflow_id": "",
        "signal": "approve",
        "takes_appended": False,
        "race": "",
        "expects": "",
    }
    assert [(reason["code"], reason["workflow_id"]) for reason in as_json["waiting"][:5]] == [
        *[("subtask", first), ("subtask", second), ("signal", ""), ("signal", ""), ("sleep", "")]
    ]
    printed, html = (
        shown(bench_url, namespace, parent.id),
        page(bench_url, namespace, f"/tasks/default/{parent.id}"),
    )
    assert f"task signal {parent.id} reject" in printed
    assert "next deadline" in printed
    assert "Sleeps\n  nap  until " in printed
    assert html.count(">child</a>") == 2
    assert re.search(r">nap</span> <small>sleep</small>.*\n.*waiting</span> <small>until ", html)
    assert " at the latest" in html
    assert timeout_of(parent).endswith(
        f"it is waiting for its child, the workflow {first!r} and for its child, the workflow {second!r}"
        " and for the signal 'approve' and for 1 more"
    )


@pytest.mark.parametrize("length", [1, 100_000], ids=["short", "long"])
def test_the_name_of_a_signal_selects_its_task_on_pages_and_for_actions(
    flow, inspector, bench_url, namespace, length
):
    wanted, other = (Gatherer(flow, args="x" * length) for _ in range(2))
    wanted.sleep_in({"approve": Wait()})
    other.sleep_in({"reject": Wait()})
    for path in ("/waiting?q=approve", "/find?q=approve", "/queues/default?state=retry&text='approve'"):
        listed = re.findall(r'href="[./]*tasks/default/([^"]+)"', page(bench_url, namespace, path))
        assert listed == [wanted.id], path
    assert inspector.purge("default", text="approve", sleeping=False).moved == 0
    assert inspector.count_tasks("default", ["retry"], text="approve", sleeping=True).states == {"retry": 1}
    assert inspector.purge("default", text="approve", sleeping=True).moved == 1
    assert [task.id for task in inspector.search_tasks("default", "retry").tasks] == [other.id]


def test_overlapping_sleeps_are_all_open(flow, parent, inspector):
    now = round(time.time())
    fields = {
        "step:over": sleep_until(now - 600),
        "step:short": sleep_until(now + 3600),
        "step:long": Wait(until=now + 7200, is_sleep=True).encode(),
    }
    flow.run(finish.retry(parent.queue, [finish.Retried(parent.run.entry, parent.id, None, 3600, fields)]))
    task = inspector.find_task(parent.id)
    assert (task.open_sleeps, task.current_sleep) == ({"short": now + 3600, "long": now + 7200}, "short")
    assert inspector.why_waiting(task)[0].code == "not-due"
    assert timeout_of(parent).endswith("; it is waiting for the end of a sleep")


def test_only_the_first_of_many_waits_are_explained(parent, inspector):
    parent.sleep_in({str(i): Wait() for i in range(100)})
    task = inspector.find_task(parent.id)
    texts = [reason.text for reason in inspector.why_waiting(task) if reason.code == "signal"]
    assert (len(task.waits), len(texts), texts[-1]) == (100, 21, "the task has 80 more open waits")


def test_a_rejected_signal_is_shown_until_another_value_arrives(
    flow, parent, inspector, bench_url, namespace
):
    error = f"expected int, got str '{MARKUP}'"
    parent.sleep_in({"other": Wait(), "go": Wait(error=error)})
    task = inspector.find_task(parent.id)
    assert task.rejected_signals == {"go": error}
    assert inspector.why_waiting(task)[1].text.endswith(f"its last value was rejected: {error}")
    assert f"signal go was rejected: {error}" in shown(bench_url, namespace, parent.id)
    assert f"the signal 'go' (its last value was rejected: {error})" in timeout_of(parent)
    html = page(bench_url, namespace, f"/tasks/default/{parent.id}")
    assert ("signal go was rejected: expected int" in html, MARKUP in html) == (True, False)
    flow.client.signal(parent.id, "go", 7)
    assert inspector.find_task(parent.id).rejected_signals == {}


def test_stored_errors_are_shown_but_are_neither_steps_nor_waits(
    flow, parent, inspector, bench_url, namespace
):
    errors = {"10": f"Declined: {MARKUP}\x1b[2J", "9": "Declined: no funds"}
    fields = {error_field(call, "charge card"): Wait(error=text).encode() for call, text in errors.items()}
    failed_child = Wait("0" * 36, failed_id="x", error="boom").encode()
    store(parent, fields | {error_field("1", "mail"): FORGOTTEN, "step:child": failed_child, "step:a": b"1"})
    flow.bury(parent.run)
    task = inspector.find_task(parent.id)
    assert task.step_errors == {"charge card": (errors["9"], errors["10"])}
    assert (task.steps, task.waits, task.rejected_signals) == ({"a": 1}, (), {})
    assert not any(name.startswith(Field.STEP) for name in task.fields)
    printed = shown(bench_url, namespace, parent.id)
    assert "  step charge card raised Declined: no funds\n" in printed
    assert ("mail" in printed, "\x1b" in printed) == (False, False)
    html = page(bench_url, namespace, f"/tasks/default/{parent.id}")
    assert ("step charge card raised Declined: &lt;script&gt;" in html, MARKUP in html) == (True, False)
    inspector.run_task(parent.id, from_start=True)
    assert inspector.find_task(parent.id).step_errors == {}


def test_doctor_finds_a_deadlock_behind_the_second_wait(flow, inspector):
    limits = KeyLimits(per_key=KeyLimit(ordered=True))
    flow.run(store_key_limits(flow.queue("default"), limits, may_replace=True))
    parents = [Gatherer(flow, key=key) for key in "ab"]
    for parent, needed in zip(parents, "ba", strict=True):
        child = parent.attempt(lambda task, key=needed: task.run("blocked", Chain().then("child", key=key)))
        parent.sleep_in(parent.children(1) | {"blocked": child.wait})
    assert flow.fetch() == []
    assert "deadlock" in {finding.code for finding in inspector.examine().findings}
    (reason,) = [
        one for one in inspector.why_waiting(inspector.find_task(f"{child.wait.child}:0")) if one.task_id
    ]
    assert reason.text.endswith("is waiting for the subtask 'child 0', and has 1 other open wait")


def test_doctor_and_the_console_know_the_options_of_a_race(flow, inspector, bench_url, namespace):
    limits = KeyLimits(per_key=KeyLimit(ordered=True))
    flow.run(store_key_limits(flow.queue("default"), limits, may_replace=True))
    parents = [Gatherer(flow, key=key) for key in "ab"]
    for parent, needed in zip(parents, "ba", strict=True):
        options = {"stop": Signal(MARKUP), "done": Chain().then("child", key=needed)}
        sleep = parent.attempt(lambda task, options=options: task.first("race", options))
        parent.sleep(sleep)
    assert flow.fetch() == []
    assert "deadlock" in {finding.code for finding in inspector.examine().findings}
    html = page(bench_url, namespace, f"/tasks/default/{parents[0].id}")
    assert (">done</span>" in html, "&lt;script&gt;" in html, MARKUP in html) == (True, True, False)
    assert "<small>race: " in html
    assert f"the signal {MARKUP!r}" in timeout_of(parents[0])


def test_status_lists_the_waits_with_one_more_round_trip(parent):
    client, now = parent.flow.client, round(time.time())
    children = parent.children(1)
    store(parent, {"step:nap": Wait(until=now + 600, is_sleep=True).encode()})
    client.status(parent.id, queue="default")
    with counted_round_trips() as active:
        assert client.status(parent.id, queue="default").waits == ()
    parent.sleep_in(children | {"approval:2": Wait(until=now + 7200, signal="approval")})
    client.status(parent.id, queue="default")  # loads the script
    with counted_round_trips() as waiting:
        status = client.status(parent.id, queue="default")
    assert (status.state.label, len(active), len(waiting)) == ("retry", 1, 2)
    assert status.to_json()["waits"] == [
        {"kind": "subtask", "name": "child 0", "signal": None, "until": None},
        {"kind": "signal", "name": "approval:2", "signal": "approval", "until": now + 7200},
        {"kind": "sleep", "name": "nap", "signal": None, "until": now + 600},
    ]


def test_status_lists_only_the_current_sleep(parent):
    store(parent, {"step:earlier": sleep_until(time.time() - 600), "step:number": b"7"})
    parent.sleep(parent.attempt(lambda task: task.sleep("nap", "1h")))
    (wait,) = parent.flow.client.status(parent.id).waits
    assert (wait.kind, wait.name, wait.until) == ("sleep", "nap", pytest.approx(time.time() + 3600, abs=300))


def test_status_lists_no_waits_of_a_task_that_has_failed(parent):
    store(parent, {"step:approval": Wait().encode()})
    failed = replace(parent.message, last_err="boom")
    parent.flow.run(finish.retry(parent.queue, [finish.Retried(parent.run.entry, parent.id, failed, 600)]))
    status = parent.flow.client.status(parent.id)
    assert (status.error, status.waits) == ("boom", ())


@pytest.mark.parametrize("in_chain", [False, True])
def test_a_child_group_beyond_the_limit_is_not_retried(parent, in_chain):
    group = Group().add("member").on_complete("callback")
    group.members *= 10_001
    outcome = parent.attempt(lambda task: task.run("all", Chain().then_group(group) if in_chain else group))
    assert isinstance(outcome, Rejected)
    assert "at most 10000 members (got 10001)" in outcome.error
