"""Recording clients keep the options of workflows, report failed members, and show and cancel workflows."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from chronosd import Chain, Group, InvalidTask, PayloadTooLarge, State, TaskFailed, TaskNotFound
from chronosd.inspector import Cancellation
from chronosd.testing import AsyncRecordingClient, RecordingClient, make_task


def fail(task):
    raise ValueError("no")


def cancel(task):
    return task.client.cancel_workflow(task.id)


HANDLERS = {
    "seven": lambda task: 7,
    "fail": fail,
    "cancel": cancel,
    "key": lambda task: task.key,
    "report": lambda task: [task.group_results(int), sorted(task.group_failures().items())],
}


@pytest.fixture
def client():
    return RecordingClient(inline=True, handlers=HANDLERS)


def test_every_task_has_its_options(client):
    instant = datetime(2099, 1, 1, tzinfo=UTC)
    group = Group().add("key", key="m", expires=instant).on_complete("key", key="cb", retention=60)
    info = client.enqueue_chain(
        Chain().then("key", priority=3).then("key", key=1, expires=60).then_group(group)
    )
    assert [(task.key, task.priority, task.expires) for task in client.enqueued] == [
        *[(None, 3, None), ("1", 0, timedelta(minutes=1))],
        *[("m", 0, instant), ("cb", 0, None)],
    ]
    assert client.result(info.last_id) == "cb"


def test_a_callback_sees_the_failures(client):
    group = (
        Group()
        .add("seven")
        .add("fail")
        .add("seven", expires=-1)
        .add_chain(Chain().then("fail").then("seven"))
    )
    info = client.enqueue_group(group.on_complete("report", allow_failures=True, retention=60))
    errors = [[1, "ValueError: no"], [2, "expired"], [3, "ValueError: no"]]
    assert client.result(info.callback_id) == [[7, None, None, None], errors]
    assert client.workflow(info).state == "finished"


def test_a_failed_member_blocks_other_groups(client):
    info = client.enqueue_group(Group().add("seven").add("fail").on_complete("report"))
    found = client.workflow(info.callback_id)
    assert (found.state, [task.error for task in found.blocked_by]) == ("blocked", ["ValueError: no"])
    assert [task.state for task in found.tasks] == ["ended", "archived", "waiting"]


def test_a_workflow_that_has_finished_without_retention_has_no_result(client):
    info = client.enqueue_chain(Chain().then("seven").then("seven"))
    assert client.workflow(info).state == "finished"
    with pytest.raises(TaskNotFound, match="retention"):
        client.result(info)


def test_a_handler_cancels_its_own_workflow(client):
    info = client.enqueue_chain(Chain().then_group(Group().add("cancel").add("fail")).then("fail"))
    assert [task.kind for task in client.enqueued] == ["cancel"]
    assert client.workflow(info).state == "cancelled"


def test_a_recorded_workflow_is_shown_and_cancelled():
    async def main():
        client = AsyncRecordingClient()
        info = await client.enqueue_chain(Chain().then("a").then("b"))
        shown = [(task.kind, task.state) for task in (await client.workflow(info)).tasks]
        assert shown == [("a", "pending"), ("b", "waiting")]
        assert (await client.cancel_workflow(info), client.enqueued) == (1, [])

    asyncio.run(main())


def test_a_made_task_has_failures():
    task = make_task(None, group_results=[7], group_failures={1: "expired"})
    assert (task.group_results(int), task.group_failures()) == ([7, None], {1: "expired"})
    assert make_task(None).group_failures() == {}


@pytest.mark.parametrize(
    ("build", "error"),
    [
        (lambda: Chain().then("a", allow_failures=True), "pass it to Group.on_complete"),
        (lambda: Group().on_complete("a", allow_failures="yes"), "must be true or false"),
        (lambda: Chain().then("a").then("b", delay=0.1, expires=0.5), "rounded up to 1 s"),
        (lambda: Group().on_complete("b", delay=0.1, expires=0.5), "rounded up to 1 s"),
        (lambda: Chain().then("a").then_group(Group().add("b", delay=0.1, expires=1)), "rounded up to 1 s"),
        (lambda: Group().add("a", priority=101), "member 1 of the group: priority: must be"),
    ],
)
def test_what_cannot_work_is_rejected_at_the_call(build, error):
    with pytest.raises(InvalidTask, match=error):
        build()


@pytest.mark.parametrize("begins_with_group", [True, False])
def test_the_options_count_towards_what_members_carry(begins_with_group):
    def chain(key):
        group = Group()
        for _ in range(1000):
            group.add("member")
        made = (Chain() if begins_with_group else Chain().then("first")).then_group(group)
        for _ in range(250):
            made.then("later", key=key)
        return made

    RecordingClient().enqueue_chain(chain("short"))
    with pytest.raises(PayloadTooLarge, match="stored with each of its 1000 members"):
        RecordingClient().enqueue_chain(chain("x" * 512))


def sleeping_client():
    handlers = {
        "sleep": lambda task: task.sleep("nap", "1h"),
        "signal": lambda task: task.wait_for("go", timeout=None),
        "child": lambda task: task.run("child", Chain().then("signal")),
    }
    return RecordingClient(inline=True, handlers=HANDLERS | handlers)


@pytest.mark.parametrize("discard", [False, True])
@pytest.mark.parametrize("kind", ["sleep", "signal", "child"])
def test_a_cancelled_sleeper_is_archived_unless_it_has_discard(kind, discard):
    client = sleeping_client()
    task = client.enqueue(kind, discard=discard)
    assert client.cancel(task) is Cancellation.REMOVED
    with pytest.raises(TaskNotFound if discard else TaskFailed, match="cancelled"):
        client.result(task)
    statuses = [client.status(record.id) for record in client.enqueued]
    archived = (not discard) + (kind == "child")
    assert [(status.state, status.error) for status in statuses] == [(State.ARCHIVED, "cancelled")] * archived


@pytest.mark.parametrize("allow_failures", [False, True])
def test_a_group_treats_a_cancelled_sleeper_as_a_dead_letter(allow_failures):
    client = sleeping_client()
    group = (
        Group().add("seven").add("sleep").on_complete("report", retention=60, allow_failures=allow_failures)
    )
    info = client.enqueue_group(group)
    client.cancel(f"{info.id}:m1")
    if allow_failures:
        assert client.result(info) == [[7, None], [[1, "cancelled"]]]
    else:
        assert client.workflow(info).state == "blocked"
        assert client.cancel_workflow(info) == 0


def test_a_cancelled_workflow_keeps_its_sleeping_tasks():
    client = sleeping_client()
    info = client.enqueue_chain(Chain().then("sleep").then("seven"))
    assert client.cancel_workflow(info) == 1
    assert [task.state for task in client.workflow(info).tasks] == ["archived", "cancelled"]
