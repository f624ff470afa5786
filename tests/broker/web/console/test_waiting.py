"""How the console and `task ls` list waiting tasks, show their steps, and send them signals."""

import asyncio
import html
import json
import re
import shlex
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest

from chronosd import Chain, Group, Signal, State
from chronosd.broker.message import Message, encode
from chronosd.broker.tasks import finish
from chronosd.broker.tasks.steps import Wait, sleep_until
from chronosd.broker.workflows.journal import JOURNAL_NOTE, MAX_BYTES, Journal
from chronosd.broker.workflows.record import new_workflow_id
from chronosd.cli.main import main
from chronosd.inspector import signals as watching
from chronosd.inspector.operations import timeline_of
from tests.support.interfaces.operator import button, confirmation, operator_at
from tests.support.interfaces.views import get, get_complete, page, shown, visitor
from tests.support.queues.sleepers import store
from tests.support.waiting import LONG_S, wait_until

CRON_ID = "report:0 3 * * *:1772355600"


@pytest.fixture
def say(bench_url, namespace, capsys, monkeypatch):
    def run(*words, group="task", code=0, on_terminal=False):
        with monkeypatch.context() as patch:
            patch.setenv("COLUMNS", "300")
            patch.setattr(sys.stdout, "isatty", lambda: on_terminal)
            assert main([group, *words, "--redis", bench_url, "--namespace", namespace]) == code
        return "".join(capsys.readouterr())

    return run


@pytest.fixture
def read(bench_url, namespace):
    """The text of a page."""
    return lambda path: html.unescape(re.sub(r"<[^>]*>", "", page(bench_url, namespace, path)))


def sleep(parent, fields, delay_s):
    retried = finish.Retried(parent.run.entry, parent.id, parent.message, delay_s, fields)
    assert parent.flow.run(finish.retry(parent.queue, [retried])) == []


@pytest.fixture
def fill(flow):
    """Writes retries with numbers as ids. Deletes them again, because the check after a test reads each."""
    queue = flow.queue("default")
    flow.client.enqueue("registers the queue")

    def for_each(first, last, lua, *args):
        for start in range(first, last + 1, 10_000):
            script = f"for i = ARGV[1], ARGV[2] do {lua} end"
            flow.redis.eval(script, 1, queue.retry, start, min(start + 9999, last), queue.task_prefix, *args)

    def write(first, last, *, sleeps):
        message = Message("a", "k", "default", b"{}", last_err="" if sleeps else "boom")
        lua = "redis.call('HSET', ARGV[3] .. i, 'msg', ARGV[4]) redis.call('ZADD', KEYS[1], 4e9 + i, i)"
        for_each(first, last, lua, encode(message, State.RETRY))

    yield write
    for_each(1, flow.redis.zcard(queue.retry), "redis.call('DEL', ARGV[3] .. i)")
    flow.redis.unlink(queue.retry)


@pytest.mark.parametrize("few_sleep", [True, False], ids=["sleepers", "retries"])
def test_three_tasks_are_found_behind_100000_of_the_other_sort(fill, bench_url, namespace, say, few_sleep):
    fill(1, 100_000, sleeps=not few_sleep)
    fill(100_001, 100_003, sleeps=few_sleep)
    few = ["100001", "100002", "100003"]

    listed = json.loads(say("ls", "default", "retry", "--waiting" if few_sleep else "--no-waiting", "--json"))
    assert [task["id"] for task in listed] == few
    assert json.loads(say("ls", "default", "retry", "--json"))[0]["id"] == "1"

    async def search(path, query):
        browser = visitor(bench_url, namespace)
        texts = [(await get_complete(browser, path + query)).text]
        while link := re.search(r'href="([^"]*)" rel="next" data-continue', texts[-1]):
            texts.append((await get(browser, path + html.unescape(link[1]))).text)
        return re.findall(r'href="[./]*tasks/default/(\d+)"', "".join(texts))

    start = ("/waiting", "") if few_sleep else ("/queues/default", "?state=retry&sleeping=no")
    assert asyncio.run(search(*start)) == few


def test_a_search_without_time_ends_and_goes_on_where_it_was(flow, inspector):
    queue, count = flow.queue("default"), 1500
    sleepers = {0, 499, 500, 501, 1100, 1499}
    with flow.redis.pipeline() as pipeline:
        for i in range(count):
            message = Message(str(i), "k", "default", b"{}", last_err="" if i in sleepers else 'a "b"')
            pipeline.hset(queue.task(str(i)), "msg", encode(message, State.RETRY) if i != 700 else "{")
            pipeline.zadd(queue.retry, {str(i): 4e9 + i})
        pipeline.execute()
    for sleeping, expected in ((True, sleepers), (False, set(range(count)) - sleepers)):
        pages = [inspector.search_tasks("default", "retry", sleeping=sleeping, within_s=0)]
        while after := pages[-1].next:
            pages.append(
                inspector.search_tasks("default", "retry", sleeping=sleeping, after=after, within_s=0)
            )
        assert [int(task.id) for found in pages for task in found.tasks] == sorted(expected)
        assert (pages[0].seen < count, pages[-1].seen) == (True, count)


def test_lists_say_what_a_task_waits_for_and_since_when(parent, say, read):
    children = parent.children(1)
    store(parent, Journal().fields_after(["child 0"], {}, time.time() - 3.5 * 86_400))
    parent.sleep_in(children | {"approve": Wait()})
    waits_for = "signal 'approve', subtask 'child 0'"
    assert re.search(rf"parent +3d[^\n]* ago +- +{waits_for}", say("ls", "--waiting"))
    listed = say("ls", "default", "retry", on_terminal=True)
    assert re.search(rf"parent +0/25 +- .*{waits_for}, since 3d", listed)
    assert re.search(r" ERROR\n.* \(sleeping\)\n$", say("ls", "default", "retry")), "as in 0.5, for scripts"
    for path in ("/waiting", "/queues/default?state=retry&sleeping=yes"):
        assert f"{waits_for}3d" in read(path)
    assert f"Waits for {waits_for}, since " in read("/queues/default?state=retry")
    assert "0 of 26" not in read("/queues/default?state=retry")
    assert waits_for not in read("/queues/default?state=retry&sleeping=no")
    assert "Waiting since " in read(f"/tasks/default/{parent.id}")


@pytest.mark.parametrize(
    ("named", "listed"),
    [(["b"], "sleep 'b'"), (["done"], "sleep 'a', sleep 'b'"), ([], "sleep 'a', sleep 'b'")],
)
def test_a_list_searches_the_steps_only_if_the_journal_has_no_present_wait(parent, say, named, listed):
    napping = Wait(until=4e9, is_sleep=True)
    journal = Journal().fields_after(["done"], dict.fromkeys(named, napping), 1.0)
    steps = {"step:done": sleep_until(1e9), "step:a": napping.encode(), "step:b": napping.encode()}
    sleep(parent, steps | journal, 3600)
    assert re.search(rf"  {listed} +{{}}$", say("ls", "--waiting"))


def test_a_bare_ls_lists_all_queues_and_states(flow, parent, say):
    parent.sleep_in({"approve": Wait()})
    flow.client.enqueue("report", queue="mail", task_id=CRON_ID)
    found = [(task["queue"], task["state"]) for task in json.loads(say("ls", "--json"))]
    assert found == [("default", "retry"), ("mail", "pending")]
    assert say("ls").split()[:4] == ["QUEUE", "ID", "KIND", "STATE"]
    for words in (["mail"], ["pending"], ["--no-waiting"]):
        assert [task["id"] for task in json.loads(say("ls", *words, "--json"))] == [CRON_ID]
    assert "no queue 'mial'" in say("ls", "mial", code=1)
    assert "in the state retry" in say("ls", "mail", "pending", "--waiting", code=2)
    flow.client.enqueue("other", queue="pending", task_id="in a queue named like a state")
    assert [task["kind"] for task in json.loads(say("ls", "pending", "--json"))] == ["other"]


def test_an_id_is_quoted_only_on_a_terminal(flow, say):
    flow.client.enqueue("report", task_id=CRON_ID)
    row = say("ls", "default", "pending", on_terminal=True).splitlines()[1]
    assert f"'{CRON_ID}'" in say("show", shlex.split(row)[0], on_terminal=True)
    assert say("ls", "default", "pending").splitlines()[1].startswith(CRON_ID)
    say("rm", CRON_ID, "--yes")
    assert f"'{CRON_ID}'" in say(group="actions", on_terminal=True)


def test_steps_children_and_waits_are_listed_in_their_order(parent, inspector, bench_url, namespace):
    pair = Group().add("a", queue="children").add("b", queue="children")
    options = {"go": Signal("approve"), "work": Chain().then("child", queue="children")}
    waits = parent.children(1, pair)
    race = parent.attempt(lambda task: task.first("a race", options))
    results = {"step:z": b"1", "step:y": b'"%b"\t ' % (b"x" * 5000), "step:x": b"true\t"}
    unordered = {"step:page 10": b"1", "step:page 9": b"1"}
    journal = Journal().fields_after(["z", "child 0", "y", "x", "a race"], {}, 1.0)
    store(parent, results | unordered | journal)
    parent.sleep_in(waits | {race.name: race.wait, **race.others})

    timeline = timeline_of(inspector, inspector.show_task("default", parent.id, brief=True))
    assert [(entry.name, entry.sort, entry.status) for entry in timeline.entries] == [
        ("z", "step", "done"),
        ("child 0", "subtask", "waiting"),
        ("y", "subtask", "done"),
        ("x", "signal", "done"),
        ("a race", "race", "waiting"),
        ("page 9", "step", "done"),
        ("page 10", "step", "done"),
    ]
    group, (go, work) = timeline.entries[1].child, timeline.entries[4].options
    assert (group.state, group.progress, timeline.is_ordered) == ("running", "0 of 2 tasks succeeded", False)
    assert (go.name, go.signal, work.child.state) == ("go", "approve", "pending")
    text = page(bench_url, namespace, f"/tasks/default/{parent.id}")
    assert f'workflows/{group.id}">a, b</a>' in text
    assert f'tasks/children/{work.child.id}:0">child</a>' in text


def test_the_journal_keeps_its_time_until_a_new_call_and_its_order_for_ever():
    def after(journal, calls, now, **waits):
        return Journal.of(journal.fields_after(calls, waits, now)[JOURNAL_NOTE])

    first = after(Journal(), ["outer", "inner", "wait"], 1.0, wait=Wait("child"))
    assert not first.fields_after(["outer", "wait"], {"wait": Wait("child")}, 2.0), (
        "a replay skips inner steps"
    )
    second = after(first, ["outer", "wait", "next"], 3.0)
    assert [*second.calls.items()] == [("outer", ""), ("inner", ""), ("wait", "child"), ("next", "")]
    assert second.waiting_since(["next"]) == 3.0
    assert second.waiting_since(["reached by an earlier version"]) is None
    assert all(Journal.of(damaged) == Journal() for damaged in (None, b"{", b"7", b'{"calls":7}'))


@pytest.mark.parametrize("name", ["page", "顧客" * 90], ids=["short", "long"])
def test_the_journal_leaves_version_0_5_its_room_for_errors(name):
    children = {f"{name} {i}": Wait(str(uuid4())) for i in range(2000)}
    stored = Journal().fields_after([*children], children, 5.0)[JOURNAL_NOTE]
    assert MAX_BYTES - 1024 < len(stored) < MAX_BYTES + 1024
    assert Journal.of(stored).waiting_since([f"{name} 1999"]) == 5.0


def test_an_early_wake_is_not_given_as_the_end_of_a_sleep(parent, bench_url, namespace, say):
    sleep(parent, {"step:nap": Wait(until=4102444800, is_sleep=True).encode()}, 3600)
    printed = shown(bench_url, namespace, parent.id)
    assert re.search(r"wakes +2100-01-01T00:00:00Z", printed)
    assert not re.search(r"in (1h|59m)", printed + say("ls", "default", "retry", on_terminal=True))


def test_the_wait_for_a_stopping_grandchild_is_no_sleep(parent, bench_url, namespace, say, read):
    abandoned = parent.children(1)["child 0"]._replace(is_abandoned=True)
    napping = {"step:child 0 (stopping)": sleep_until(time.time() + 3600)}
    sleep(parent, {"step:child 0": abandoned.encode(), **napping}, 3600)
    views = (
        shown(bench_url, namespace, parent.id),
        say("ls", "--waiting"),
        read(f"/tasks/default/{parent.id}"),
    )
    assert "(stopping)" not in "".join(views)
    assert "until the children of its cancelled subtask 'child 0' have stopped" in views[0]
    assert "subtask 'child 0' to stop" in views[1]
    assert "child 0 subtask\nstopping" in views[2]


def test_the_suggested_command_has_no_value_of_its_own(parent, inspector, say):
    parent.sleep_in({"approve": Wait()})
    remedy = inspector.why_waiting(inspector.find_task(parent.id))[0].remedy
    words = shlex.split(remedy.partition("chronosd task ")[2])[:4]
    assert "not valid JSON" in say(*words, code=2)
    assert inspector.find_task(parent.id).signals == {}


@pytest.fixture
def rejecting(flow, parent, monkeypatch):
    """The id of a task that waits for the integer ``count``, and is run once more when it wakes."""
    monkeypatch.setattr(watching, "WATCH_S", LONG_S)

    def handler(task):
        return task.wait_for("count", timeout=None, type=int)

    def work():
        wait_until(lambda: flow.state(parent.id) is State.PENDING)
        parent.run = flow.take(parent.id)
        parent.sleep(parent.attempt(handler))

    parent.sleep(parent.attempt(handler))
    with ThreadPoolExecutor(1) as pool:
        worker = pool.submit(work)
        yield parent.id
        worker.result()


def test_a_terminal_is_warned_that_the_task_has_rejected_the_value(rejecting, say):
    printed = say("signal", rejecting, "count", '"seven"', on_terminal=True)
    assert ("has rejected the value, and goes on waiting" in printed, "sent" in printed) == (True, False)


def test_deleting_all_pending_tasks_keeps_a_child(flow, bench_url, namespace, tmp_path):
    child = f"{new_workflow_id(is_child=True)}:0"
    for task_id in ("plain", child):
        flow.client.enqueue("k", task_id=task_id)
    operator = operator_at(bench_url, namespace, tmp_path)
    question = operator.post("/do", button(operator.get("/queues/default?state=pending"), "delete-all"))
    assert "Delete 1 task?" in question.text
    assert "1 task is under way" in question.text
    operator.post("/do", confirmation(question))
    queue = flow.queue("default")
    wait_until(lambda: "queue purge" in operator.get("/actions").text)
    assert [flow.redis.exists(queue.task(task_id)) for task_id in ("plain", child)] == [0, 1]


def signal_form(operator, task_id):
    question = operator.post("/do", button(operator.get(f"/tasks/default/{task_id}"), "signal"))
    return dict(confirmation(question))


def test_the_console_reports_that_the_task_has_rejected_the_value(rejecting, bench_url, namespace, tmp_path):
    operator = operator_at(bench_url, namespace, tmp_path)
    answer = operator.post("/do", (signal_form(operator, rejecting) | {"value": '"seven"'}).items())
    assert re.search(r"has rejected the value, and goes on waiting: .* not a valid int", answer.text)
    assert "count: value invalid" in operator.get("/actions").text


def test_a_child_that_has_succeeded_is_linked_while_it_is_stored(flow, parent, inspector):
    won = parent.children(1)["child 0"].child
    flow.succeed(flow.fetch("children")[0], b"7", "children")
    children = {"child 0": Wait(won), "gone": Wait(new_workflow_id(is_child=True)), "race[a]": Wait(won)}
    results = {"step:child 0": b"7\t ", "step:gone": b"7\t ", "step:race": b'["a",7]\r'}
    store(parent, results | Journal().fields_after(["child 0", "gone", "race"], children, 1))
    entries = timeline_of(inspector, inspector.show_task("default", parent.id, brief=True)).entries
    assert [entry.child and entry.child.id for entry in entries] == [won, None, won]


def test_with_a_slow_redis_further_children_have_only_a_link(parent, inspector, monkeypatch):
    monkeypatch.setattr("chronosd.inspector.timeline._CHILDREN_S", 0)
    parent.sleep_in(parent.children(7))
    entries = timeline_of(inspector, inspector.show_task("default", parent.id, brief=True)).entries
    assert [entry.child.state for entry in entries] == ["pending"] * 5 + [""] * 2


def test_only_a_waiting_task_is_called_waiting_except_in_a_pipe(flow, parent, say, read):
    root = flow.chain(Chain().then("first").then("second"))
    run = flow.take(f"{root}:0")
    retried = finish.Retried(
        run.entry, f"{root}:0", flow.message(f"{root}:0"), 3600, {"step:nap": sleep_until(4e9)}
    )
    assert flow.run(finish.retry(parent.queue, [retried])) == []

    def states(**options):
        return re.findall(
            r"(?:first|second) +default +(.*\w)", say("show", root, group="workflow", **options)
        )

    assert states(on_terminal=True) == ["waiting", "not enqueued"]
    assert states() == ["retry", "waiting"]
    assert "1 waiting, 1 not enqueued" in read(f"/workflows/{root}")
    assert re.search(r"state +\S* +waiting\n", say("show", f"{root}:0", on_terminal=True))
    assert re.search(r"state +retry \(sleeping\)\n", say("show", f"{root}:0"))
    hint = "retry includes waiting tasks"
    for words in (["ls"], ["show", "default"]):
        assert hint in say(*words, group="queue", on_terminal=True)
        assert hint not in say(*words, group="queue")
    assert "1 retry including 1 sleeping" in say("purge", "default", "--waiting", "--yes", group="queue")


@pytest.mark.parametrize(
    "child", [Group().add("a").add("b"), Chain().then("a").then("b")], ids=["group", "chain"]
)
def test_a_task_of_a_larger_subtask_has_both_its_parent_and_its_workflow(child, flow, parent, read):
    parent.sleep(parent.attempt(lambda task: task.run("both", child)))
    text = read(f"/tasks/default/{flow.fetch('default')[0].task_id}")
    assert f"A subtask of {parent.message.kind}" in text
    assert "Open the workflow" in text


def test_a_waiting_member_of_a_group_is_not_counted_as_a_retry_except_in_a_pipe(flow, parent, say, read):
    parent.sleep(parent.attempt(lambda task: task.run("both", Group().add("a").add("b").on_complete("c"))))
    run = flow.fetch("default")[0]
    retried = finish.Retried(run.entry, run.task_id, flow.message(run.task_id), 60, {})
    assert flow.run(finish.retry(parent.queue, [retried])) == []
    for text in (read(f"/tasks/default/{run.task_id}"), say("show", run.task_id, on_terminal=True)):
        assert "0 of 2 succeeded, 1 retry or waiting" in text
    assert "0 of 2 succeeded, 1 waiting for another attempt" in say("show", run.task_id)


def test_a_subtask_names_its_parent_while_that_is_stored(flow, parent, say, read, bench_url, namespace):
    waits = parent.children(1)
    parent.sleep_in(waits)
    child = f"{waits['child 0'].child}:0"
    path = f"/tasks/children/{child}"
    assert re.search(
        rf'id="parent">.*href="[./]*tasks/default/{parent.id}"', page(bench_url, namespace, path)
    )
    on_terminal = say("show", child, on_terminal=True)
    assert f"chronosd task show default {parent.id}" in on_terminal
    assert "task 1 of" not in on_terminal + read(path)
    assert "task 1 of" in say("show", child), "for scripts"

    flow.redis.delete(parent.queue.task(parent.id))
    flow.redis.zrem(parent.queue.retry, parent.id)
    for text in (read(path), say("show", child, on_terminal=True)):
        assert f"task {parent.id} in default, which is no longer stored" in text


def test_a_form_sends_one_value_to_the_task_that_it_was_made_for(
    parent, inspector, bench_url, namespace, tmp_path, monkeypatch
):
    monkeypatch.setattr(watching, "WATCH_S", 0)
    parent.sleep_in({"next": Wait(signal="message", position=2)})
    parent.flow.client.signal(parent.id, "message", 1)
    operator = operator_at(bench_url, namespace, tmp_path)
    form = signal_form(operator, parent.id) | {"value": "2"}

    def send(**changes):
        return operator.post("/do", (form | changes).items())

    assert "has changed since the page was shown" in send(seen=f"unfinished:1.000:0.000 {parent.id}").text
    assert "not waiting for the signal" in send(name="other", wait="").text
    assert "must not be None" in send(value="null").text
    assert [send().status, send().status] == [303, 303]
    assert "has woken" in send(value="3").text
    assert inspector.find_task(parent.id).signals == {"message": 1, "message #2": 2}
