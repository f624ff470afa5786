"""What the inspector, the commands, the console and `doctor` say of a workflow, and do with it."""

import asyncio
import json
import uuid
from types import SimpleNamespace

import pytest

from chronosd import Chain, Group, Inspector
from chronosd.broker.tasks.consume import create_group
from chronosd.broker.workflows.failed_members import report_failures
from chronosd.cli.main import main
from tests.support.interfaces.views import get, page, visitor
from tests.support.queues.flow import Flow, chain_of, group_of
from tests.support.queues.go import Go


@pytest.fixture
def call(bench_url: str, namespace: str, capsys: pytest.CaptureFixture[str]):
    def run(*words: str, code: int = 0) -> str:
        found = main([*words, "--redis", bench_url, "--namespace", namespace])
        said = capsys.readouterr()
        assert found == code, said.err
        assert code == 0 or words[0] != "task" or not said.out
        return said.out or said.err

    return run


def blocked(flow: Flow) -> str:
    """A chain whose group has a success, and dead letters in two queues."""
    group = Group().add("ok").add("<bad>").add("bad", queue="other").on_complete("sum")
    id_ = flow.chain(Chain().then("first").then_group(group).then("last", key="tenant-7"))
    flow.finish(f"{id_}:0")
    flow.finish(f"{id_}:1:m0")
    flow.bury(flow.take(f"{id_}:1:m1"))
    flow.bury(flow.take(f"{id_}:1:m2", "other"), "other")
    return id_


def reasons(call, any_id: str) -> dict[str, str]:
    waiting = json.loads(call("workflow", "show", any_id, "--json"))["waiting"]
    return {one["code"]: one["text"] for one in waiting}


def findings(inspector: Inspector) -> list[tuple[str, str]]:
    codes = ("blocked-workflow", "unreported-failures")
    return sorted((one.code, one.queue) for one in inspector.examine().findings if one.code in codes)


def logged(inspector: Inspector) -> list[tuple[str, str, int]]:
    return [(action.action, action.task, action.count) for action in inspector.actions()]


def test_a_blocked_workflow_is_shown_and_run_again(flow: Flow, inspector: Inspector, call) -> None:
    id_ = blocked(flow)
    text = call("workflow", "show", id_)
    assert [line.split() for line in text.splitlines()[-6:]] == [
        [f"{id_}:0", "first", "default", "ended"],
        [f"{id_}:1:m0", "ok", "default", "ended"],
        [f"{id_}:1:m1", "<bad>", "default", "archived", "boom"],
        [f"{id_}:1:m2", "bad", "other", "archived", "boom"],
        [f"{id_}:1:cb", "sum", "default", "waiting"],
        [f"{id_}:2", "last", "default", "waiting"],
    ]
    assert "group of 3: 2 archived, 1 ended" in text
    assert f"chronosd workflow run {id_} --redis" in text
    assert findings(inspector) == [("blocked-workflow", "default"), ("blocked-workflow", "other")]

    done = json.loads(call("workflow", "run", f"{id_}:2", "--json"))
    assert done == {"id": id_, "run": 2, "was": "blocked"}
    assert "0 tasks now pending (was running)" in call("workflow", "run", id_)
    assert (logged(inspector), findings(inspector)) == ([("workflow run", id_, 2)], [])
    flow.finish(f"{id_}:1:m1")
    flow.finish(f"{id_}:1:m2", name="other")
    flow.take(f"{id_}:1:cb")


def test_a_task_that_is_not_enqueued_names_what_it_waits_for(flow: Flow, call) -> None:
    group = Group().add("a").add_chain(Chain().then("b", queue="other").then("c")).on_complete("sum")
    id_ = flow.group(group)
    flow.bury(flow.take(f"{id_}:m0"))
    before = f"will be enqueued once task {id_}:m1:0 has finished (1 pending)"
    assert reasons(call, f"{id_}:m1:1") == {"predecessor": f"task {id_}:m1:1 {before}"}
    assert reasons(call, f"{id_}:cb") == {
        "workflow-blocked": f"the workflow cannot finish, because task {id_}:m0 is archived",
        "predecessor": f"task {id_}:cb {before}",
    }


def test_a_stored_task_points_to_its_workflow_and_hides_its_plan(
    flow: Flow, call, bench_url: str, namespace: str
) -> None:
    id_ = blocked(flow)
    member = f"{id_}:1:m1"
    assert b"tenant-7" in flow.redis.hget(flow.queue("default").task(member), "plan")
    text, as_json = call("task", "show", member), call("task", "show", member, "--json")
    html = page(bench_url, namespace, f"/tasks/default/{member}")
    assert f"chronosd workflow show {id_}" in text
    assert json.loads(as_json)["workflow_id"] == id_
    assert f'workflows/{member}"' in html
    assert "tenant-7" not in text + as_json + html
    assert "in queue 'other'" in call("task", "show", "other", member, code=1)


@pytest.mark.parametrize("flags", [[], ["--json"]])
def test_task_show_fails_for_an_id_that_is_not_stored_and_shows_its_workflow(flow: Flow, call, flags) -> None:
    """Scripts poll it until a task is gone."""
    id_ = blocked(flow)
    for any_id in (id_, f"{id_}:0", f"{id_}:2"):
        error, _, rest = call("task", "show", any_id, *flags, code=1).partition("\n\n")
        assert error.startswith(f"chronosd: no task '{any_id}'")
        assert rest == call("workflow", "show", any_id)
    flow.redis.set(flow.queue("other").retry, "damaged")
    assert "no task" in call("task", "show", "default", f"{id_}:0", *flags, code=1)


def test_the_commands_find_a_workflow_that_a_backlog_hides(flow: Flow, inspector: Inspector, call) -> None:
    flow.client.enqueue_many([("other", {}, {"delay": "1m"})] * 1001)
    id_ = flow.group(Group().add_chain(Chain().then("a").then("b", delay="1h")))
    flow.finish(f"{id_}:m0:0")
    assert "1 scheduled" in call("workflow", "show", id_)
    assert "cancelled, with 1 unfinished task" in call("workflow", "cancel", id_, "--yes")
    assert logged(inspector) == [("workflow cancel", id_, 1)]


def test_a_plain_task_is_no_workflow(flow: Flow, call) -> None:
    plain = flow.client.enqueue("a").id
    assert json.loads(call("task", "show", plain, "--json"))["workflow_id"] is None
    assert "no task" in call("task", "show", str(uuid.uuid4()), code=1)
    for verb in ("show", "run", "cancel"):
        assert "no chain or group" in call("workflow", verb, plain, code=1)
        assert "expected the id of a chain" in call("workflow", verb, "report-7", code=1)


def test_cancelling_needs_confirmation_and_is_logged_once(flow: Flow, inspector: Inspector, call) -> None:
    id_ = flow.chain(chain_of(3))
    assert "(1 pending, 2 not enqueued) without confirmation" in call("workflow", "cancel", id_, code=2)
    done = json.loads(call("workflow", "cancel", f"{id_}:2", "--yes", "--json"))
    assert done == {"id": id_, "cancelled": True, "tasks": 1, "was": "running"}
    assert "cancelled, with 0 unfinished tasks" in call("workflow", "cancel", id_, "--yes")
    assert logged(inspector) == [("workflow cancel", id_, 1)]
    assert list(reasons(call, f"{id_}:2")) == ["workflow-cancelled"]


def test_cancelling_names_a_task_that_go_runs_on(flow: Flow, inspector: Inspector, call) -> None:
    id_, queue = flow.group(group_of(2)), flow.queue("default")
    flow.run(create_group(queue))
    Go(SimpleNamespace(redis=flow.redis, queue=queue)).dequeue(1)  # type: ignore[arg-type]
    assert f"except for task {id_}:m0" in call("workflow", "cancel", id_, "--yes", code=1)
    assert [task.state for task in inspector.workflow(id_).tasks] == ["active", "cancelled", "cancelled"]
    assert logged(inspector) == [("workflow cancel", id_, 0)]


def test_dead_letters_of_a_cancelled_workflow_block_nothing(flow: Flow, inspector: Inspector) -> None:
    chain = flow.chain(chain_of(2))
    flow.bury(flow.take(f"{chain}:0"))
    assert findings(inspector) == [("blocked-workflow", "default")]
    ids = [chain, blocked(flow)]
    assert [inspector.cancel_workflow(id_) for id_ in ids] == [0, 0]
    assert [inspector.run_workflow(id_) for id_ in ids] == [0, 0]
    assert logged(inspector) == [("workflow cancel", id_, 0) for id_ in reversed(ids)]
    assert findings(inspector) == []


def test_a_finished_workflow_cannot_be_cancelled(flow: Flow, inspector: Inspector, call) -> None:
    id_ = flow.chain(Chain().then("a").then("b", retention="1h"))
    flow.finish(f"{id_}:0")
    flow.finish(f"{id_}:1")
    assert "it has already finished" in call("workflow", "cancel", id_, code=1)
    assert json.loads(call("workflow", "cancel", id_, "--json", code=1))["cancelled"] is False
    assert (inspector.cancel_workflow(id_), logged(inspector)) == (0, [])


def test_an_allowed_failure_blocks_nothing_once_reported(flow: Flow, inspector: Inspector, call) -> None:
    group = Group().add_chain(Chain().then("a").then("b")).add("c").on_complete("sum", allow_failures=True)
    id_, queue = flow.group(group), flow.queue("default")
    flow.bury(flow.take(f"{id_}:m0:0"))
    assert findings(inspector) == []
    assert "workflow-blocked" not in reasons(call, f"{id_}:cb")
    flow.redis.zadd(queue.archived, {f"{id_}:m0:0": inspector.server_time() - 60})
    assert findings(inspector) == [("unreported-failures", "default")]

    flow.runner.drive(report_failures(queue))
    assert findings(inspector) == []
    assert "1 of 2 ended, 1 archived; failures do not block it" in call("task", "show", f"{id_}:m1")
    assert list(reasons(call, f"{id_}:cb")) == ["predecessor"]
    assert "its group does not wait for it" in reasons(call, f"{id_}:m0:1")["predecessor"]
    assert inspector.run_workflow(id_) == 0


def test_a_large_group_is_folded_with_its_failures_first(
    flow: Flow, inspector: Inspector, call, bench_url: str, namespace: str
) -> None:
    id_ = flow.group(group_of(1200))
    for run in flow.fetch(count=300)[50:]:
        flow.bury(run)
    text, html = call("workflow", "show", id_), page(bench_url, namespace, f"/workflows/{id_}")
    assert "group of 1,200: 250 archived, 50 active, 900 pending" in text
    assert (text.count(" boom"), html.count("dead letter, blocking")) == (20, 20)
    assert "and 1,180 more" in text
    assert "and 1,180 more" in html
    assert "data-live" not in html
    assert len(json.loads(call("workflow", "show", id_, "--json"))["tasks"]) == 1201
    assert inspector.run_workflow(id_) == 250


def test_find_leads_to_the_page_of_a_workflow(flow: Flow, bench_url: str, namespace: str) -> None:
    id_, browser = blocked(flow), visitor(bench_url, namespace)
    for any_id in (id_, f"{id_}:2"):
        assert asyncio.run(get(browser, f"/find?q={any_id}")).headers["location"] == f"workflows/{any_id}"
    html = page(bench_url, namespace, f"/workflows/{id_}:2")
    assert f'id="t-{id_}:2" aria-current' in html
    assert f'tasks/default/{id_}:1:m1">&lt;bad&gt;<' in html
    assert "because 2 tasks are archived" in html
    assert "Nothing found" in page(bench_url, namespace, f"/find?q={uuid.uuid4()}")
    assert asyncio.run(get(browser, f"/workflows/{uuid.uuid4()}")).status == 404
