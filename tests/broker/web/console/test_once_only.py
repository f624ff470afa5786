"""Every form acts once, and a form of a page that is out of date is refused."""

import asyncio
import html
from urllib.parse import urlencode

import pytest
from click.testing import CliRunner

from chronosd import State
from chronosd.cli.task.actions import run
from chronosd.web.console import actions, task_actions
from tests.support.interfaces.operator import button, confirmation, notice_after, operator_at, submit
from tests.support.interfaces.views import form_with, get_complete
from tests.support.interfaces.visitor import Visitor
from tests.support.queues.flow import chain_of, group_of
from tests.support.servers.plain_client import connect

PAGE = "/tasks/default/refund"

BY_VERSION = {
    "run",
    "run-from-start",
    "run-failed-steps",
    "delete",
    "cancel",
    "force-cancel",
    "signal",
    "try-one",
}
TESTED_ELSEWHERE = {
    "run-workflow": "test_an_older_page_does_not_run_a_workflow_again",
    "run-all": "its confirmation lists the tasks: test_dead_letters_that_come_after_the_question...",
    "delete-all": "as run-all",
    "stop-job": "names its job: test_jobs.py",
}
SETS_A_STATE = {
    *("pause", "resume", "pause-key", "resume-key", "limit-key", "pause-schedule", "resume-schedule"),
    *("scale", "quiet", "fetch", "cancel-workflow", "dismiss-job", "pause-kind", "resume-kind", "end-holds"),
}
"""An older page asks for the same state as a new one."""
DOES_NOT_DEPEND_ON_THE_PAGE = {"run-schedule", "restart", "profile"}


@pytest.fixture(autouse=True)
def _no_worker_to_watch(monkeypatch):
    monkeypatch.setattr(task_actions, "_RUN_WATCH_S", 0)
    monkeypatch.setattr(task_actions, "_TRY_WATCH_S", 0)


@pytest.fixture
def operator(bench_url, namespace, tmp_path):
    return operator_at(bench_url, namespace, tmp_path)


@pytest.fixture
def elsewhere(operator, bench_url, namespace, tmp_path):
    """The same browser, whose requests reach another daemon."""
    return Visitor(operator_at(bench_url, namespace, tmp_path).application, cookies=operator.cookies)


def dead_letter(flow, task_id="refund"):
    flow.client.enqueue("k", task_id=task_id, retention="1h")
    flow.bury(flow.take(task_id))


def test_each_action_says_what_protects_it_from_an_older_page():
    assert set(actions._ACTIONS) == {
        *BY_VERSION,
        *TESTED_ELSEWHERE,
        *SETS_A_STATE,
        *DOES_NOT_DEPEND_ON_THE_PAGE,
    }


def test_each_action_is_performed_once_however_often_its_form_arrives(operator, elsewhere, monkeypatch):
    performed, names = [], list(actions._ACTIONS)

    async def perform(order):
        performed.append(order.form.get("do"))
        await asyncio.sleep(0.02)
        return f"Number {len(performed)}."

    async def send_at_once(body):
        headers = {"sec-fetch-site": "same-origin"}
        await asyncio.gather(*(one.send("POST", "/do", headers, [body]) for one in (operator, elsewhere) * 2))

    monkeypatch.setattr(actions, "_ACTIONS", dict.fromkeys(names, perform))
    token = operator.get("/actions").token
    for number, name in enumerate(names, 1):
        form = [("token", token), ("back", "actions"), ("do", name), ("sure", "yes")]
        asyncio.run(send_at_once(urlencode(form).encode()))
        assert submit(elsewhere, form).startswith(f"Number {number}. The form was submitted more than once")
    assert performed == names


@pytest.mark.parametrize("do", sorted(BY_VERSION))
@pytest.mark.parametrize("has_version", [True, False])
def test_each_action_on_a_task_refuses_another_version_or_none(do, has_version, flow, operator):
    dead_letter(flow)
    form = [field for field in button(operator.get(PAGE), "run") if field[0] != "do"]
    form = [field for field in form if has_version or field[0] != "seen"]
    flow.revive("refund")
    flow.take("refund")
    before = flow.dump()
    answer = operator.post("/do", [*form, ("do", do), ("sure", "yes"), ("name", "go"), ("value", "1")])
    said = answer.text if do == "signal" else notice_after(operator, answer)
    assert ("has changed since the page was shown, and is now active" if has_version else "reload it") in said
    assert {key: value for key, value in flow.dump().items() if ":console:" not in key} == before


def test_a_repeated_run_again_does_not_repeat_a_refund(flow, operator, elsewhere):
    dead_letter(flow)
    form = button(operator.get(PAGE), "run")
    assert submit(operator, form) == "Task refund (k) was queued to run."
    flow.finish("refund")
    for browser in (operator, elsewhere):
        assert submit(browser, form).startswith("Task refund (k) was queued to run. The form was")
    assert flow.state("refund") is State.COMPLETED


@pytest.mark.parametrize(("end", "state"), [("succeed", "completed"), ("bury", "a dead letter")])
def test_an_older_page_does_not_run_a_task_that_has_run_since(flow, operator, elsewhere, end, state):
    dead_letter(flow)
    first, older = button(operator.get(PAGE), "run"), button(elsewhere.get(PAGE), "run")
    submit(operator, first)
    getattr(flow, end)(flow.take("refund"))
    assert submit(elsewhere, older).endswith(f"has changed since the page was shown, and is now {state}")
    assert flow.fetch() == []
    submit(elsewhere, button(elsewhere.get(PAGE), "run"))
    flow.take("refund")


@pytest.mark.parametrize("do", ["run", "run-from-start", "run-failed-steps", "delete", "force-cancel"])
def test_an_older_page_is_refused_before_any_question(flow, operator, do):
    dead_letter(flow)
    form = [field for field in button(operator.get(PAGE), "run") if field[0] != "do"]
    flow.revive("refund")
    flow.finish("refund")
    assert notice_after(operator, operator.post("/do", [*form, ("do", do)])).endswith("is now completed")


def test_a_refused_bulk_run_keeps_its_rate(flow, operator):
    dead_letter(flow)
    question = operator.post("/do", button(operator.get("/queues/default?state=archived"), "run-all"))
    refused = operator.post("/do", [*confirmation(question), ("rate", "2000000")])
    assert 'name="rate" value="2000000"' in refused.text
    assert "rate" not in dict(confirmation(refused))
    assert "Not done: the rate must be" in refused.text


def test_an_older_list_leaves_the_tasks_alone_that_have_changed(flow, operator):
    for task_id in "abc":
        dead_letter(flow, task_id)
    form = form_with(operator.get("/queues/default?state=archived"), 'type="checkbox"')
    question = operator.post("/do", [*form, *(("task", task_id) for task_id in "abc"), ("do", "delete")])
    flow.revive("b")
    said = submit(operator, confirmation(question))
    assert said == "2 tasks are deleted; 1 other is skipped, because of a change since the page was shown."
    assert [flow.state(task_id) for task_id in "abc"] == [None, State.PENDING, None]


def test_try_one_runs_one_task_and_leads_to_it_while_it_has_not_finished(flow, operator, elsewhere):
    for task_id in "ab":
        dead_letter(flow, task_id)
    first, older = (
        button(asyncio.run(get_complete(one, "/dead")), "try-one") for one in (operator, elsewhere)
    )
    assert operator.post("/do", first).leads_to.endswith("/tasks/default/b")
    flow.finish("b")
    assert submit(elsewhere, older).endswith("is now completed")
    assert flow.fetch() == []


def test_an_older_page_does_not_run_a_workflow_again(flow, operator):
    chain = flow.chain(chain_of(2))
    flow.bury(flow.take(f"{chain}:0"))
    older = button(operator.get(f"/workflows/{chain}"), "run-workflow")
    flow.revive(f"{chain}:0")
    flow.bury(flow.take(f"{chain}:0"))
    assert submit(operator, older).endswith("is now blocked, with 1 failed task")
    assert flow.fetch() == []


@pytest.mark.parametrize(("path", "do"), [("/workflows/{}", "run-workflow"), ("/tasks/cbq/{}:cb", "run")])
def test_a_callback_with_a_missing_result_needs_a_confirmation(flow, operator, inspector, path, do):
    group = flow.group(group_of(2))
    failed, other = flow.fetch(count=2)
    flow.succeed(other, b"1")
    flow.bury(failed)
    inspector.delete_task(failed.task_id, "default")
    question = operator.post("/do", button(operator.get(path.format(group)), do))
    assert "callback will run with a missing result, because 1 member has not succeeded" in question.text
    assert flow.fetch("cbq") == []
    submit(operator, confirmation(question))
    flow.take(f"{group}:cb", "cbq")


@pytest.mark.parametrize("do", ["try-one", "run-all"])
def test_a_row_of_such_callbacks_needs_a_confirmation_too(flow, operator, inspector, do):
    for _ in range(2):
        flow.group(group_of(1))
        inspector.delete_task(inspector.list_tasks("default", "pending").tasks[0].id, "default")
    question = operator.post("/do", button(asyncio.run(get_complete(operator, "/dead")), do))
    assert "will run with a missing result" in question.text
    assert flow.fetch("cbq") == []


def test_a_full_server_still_deletes_a_task_once(fresh_bench, fresh_server, namespace, tmp_path):
    fresh_bench.add("a")
    operator = operator_at(fresh_server.url, namespace, tmp_path)
    with connect(fresh_server.url) as redis:
        redis.config_set("maxmemory", 1)
    form = confirmation(operator.post("/do", button(operator.get("/tasks/q/a"), "delete")))
    assert submit(operator, form) == "Task a (mail:send) is deleted."
    assert fresh_bench.hash("a") == {}
    assert submit(operator, form).startswith("Task a (mail:send) is deleted. The form was")


def test_a_completed_task_repeats_its_steps_only_after_a_question(flow, operator, bench_url, namespace, ns):
    flow.client.enqueue("k", task_id="refund", retention="1h")
    flow.succeed(flow.take("refund"))
    with connect(bench_url) as redis:
        redis.hset(ns.queue("default").task("refund"), mapping={"steps": 2, "step:pay": 1, "step:mail": 1})
    question = operator.post("/do", button(operator.get(PAGE), "run"))
    assert "are repeated: 'mail', 'pay'." in html.unescape(question.text)
    refusal = CliRunner().invoke(run, ["refund", "--redis", bench_url, "--namespace", namespace])
    assert "('mail', 'pay') without confirmation; add --yes" in refusal.output
    assert flow.fetch() == []
    submit(operator, confirmation(question))
    flow.take("refund")
