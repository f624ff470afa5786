"""A chain or group is found and cancelled as a whole, by any of its ids, with or without a record."""

import json
import uuid

import pytest

from chronosd import Chain, Group, InvalidTask, State, TaskNotFound
from chronosd.broker.admin.actions import run_task
from tests.support.queues.either_client import both_clients, call
from tests.support.queues.flow import Flow, chain_of, group_of


@pytest.fixture(params=[True, False], ids=["recorded", "searched"], autouse=True)
def has_record(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    """chronos-go and version 0.3 give a workflow an id for which no record is read."""
    if not request.param:
        monkeypatch.setattr("chronosd.client.workflows.drafts.new_workflow_id", lambda **_: str(uuid.uuid4()))
    return request.param


@pytest.fixture(params=["short queue", "long queue"])
def backlog(request: pytest.FixtureRequest, flow: Flow) -> None:
    """More tasks than are listed are due before any delayed task of the test."""
    if request.param == "long queue":
        flow.client.enqueue_many([("other", {}, {"delay": "1m"})] * 1001)


def states(flow: Flow, any_id: str) -> dict[str, str]:
    found = flow.client.workflow(any_id)
    return {task.id.removeprefix(f"{found.id}:"): task.state for task in found.tasks}


def left(flow: Flow) -> set[str]:
    """The tasks and groups in Redis."""
    return {name for name in flow.names() if "}:t:" in name or "}:group" in name}


def test_every_id_shows_the_past_the_present_and_what_is_to_come(flow: Flow, has_record: bool) -> None:
    chain = Chain().then("a").then("b", retention="1h").then_group(group_of(2)).then("z", queue="last")
    info = flow.client.enqueue_chain(chain)
    for task in ("0", "1", "2:m0"):
        flow.finish(f"{info.id}:{task}")
    found = flow.client.workflow(info.id)
    assert (found.id, found.state, found.blocked_by) == (info.id, "running", ())
    assert [(t.link, t.member, t.is_callback, t.kind, t.queue, t.state) for t in found.tasks] == [
        (0, None, False, *(("a", "default") if has_record else ("", "")), "ended"),
        (1, None, False, "b", "default", "completed"),
        (2, 0, False, *(("member", "default") if has_record else ("", "")), "ended"),
        (2, 1, False, "member", "default", "pending"),
        (2, None, True, "merge", "cbq", "waiting"),
        (3, None, False, "z", "last", "waiting"),
    ]
    assert [task.is_stored for task in found.tasks] == [False, True, False, True, False, False]
    for any_id in (info, info.first, info.last_id, uuid.UUID(info.id), *(task.id for task in found.tasks)):
        assert flow.client.workflow(any_id) == found
    assert json.loads(json.dumps(found.to_json()))["tasks"][3]["member"] == 1


def test_a_dead_letter_blocks_until_it_is_run_again(flow: Flow) -> None:
    id_ = flow.group(Group().add("a").add("b").on_complete("sum", retention="1h"))
    flow.bury(flow.take(f"{id_}:m0"))
    found = flow.client.workflow(id_)
    assert (found.state, [(t.id, t.error) for t in found.blocked_by]) == ("running", [(f"{id_}:m0", "boom")])
    flow.finish(f"{id_}:m1")
    assert flow.client.workflow(id_).state == "blocked"
    flow.runner.drive(run_task(flow.queue("default"), f"{id_}:m0"))
    flow.finish(f"{id_}:m0", b"1")
    flow.finish(f"{id_}:cb")
    assert flow.client.workflow(id_).state == "finished"
    assert flow.client.cancel_workflow(id_) == 0
    assert flow.client.workflow(id_).state == "finished"
    assert states(flow, id_) == {"m0": "ended", "m1": "ended", "cb": "completed"}


def test_a_group_that_has_ended_is_blocked_by_its_callback_alone(flow: Flow) -> None:
    id_ = flow.group(group_of(2))
    flow.bury(flow.take(f"{id_}:m0"))
    flow.client.cancel(f"{id_}:m1")
    assert [task.id for task in flow.client.workflow(id_).blocked_by] == [f"{id_}:cb"]


@pytest.mark.usefixtures("backlog")
@pytest.mark.parametrize("has_callback", [True, False])
def test_chains_in_a_group_are_found(flow: Flow, has_callback: bool) -> None:
    chain = Chain().then("a").then("b", delay="1h").then("c")
    group = Group().add_chain(chain).add_chain(chain)
    id_ = flow.group(group.on_complete("sum", queue="new") if has_callback else group)
    flow.finish(f"{id_}:m0:0")
    assert states(flow, id_) == {
        "m0:0": "ended",
        "m0:1": "scheduled",
        "m0:2": "waiting",
        "m1:0": "pending",
        "m1:1": "waiting",
        "m1:2": "waiting",
        **({"cb": "waiting"} if has_callback else {}),
    }
    assert flow.client.cancel_workflow(id_) == 2
    assert not [name for name in left(flow) if id_ in name]


@pytest.mark.usefixtures("backlog")
@pytest.mark.parametrize("has_callback", [True, False])
def test_a_group_at_the_end_of_a_chain_is_found(flow: Flow, has_callback: bool) -> None:
    group = Group().add("a", delay="1h").add("b").add("c", delay="1h")
    id_ = flow.chain(Chain().then("first").then_group(group.on_complete("sum") if has_callback else group))
    flow.finish(f"{id_}:0")
    flow.finish(f"{id_}:1:m1")
    expected = {"0": "ended", "1:m0": "scheduled", "1:m1": "ended", "1:m2": "scheduled"}
    assert states(flow, id_) == expected | ({"1:cb": "waiting"} if has_callback else {})


@pytest.mark.usefixtures("backlog")
def test_links_and_callbacks_are_found(flow: Flow) -> None:
    chain_id = flow.chain(Chain().then("a").then("b", delay="1h"))
    group_id = flow.group(Group().add("a").on_complete("b", delay="1h"))
    flow.finish(f"{chain_id}:0")
    flow.finish(f"{group_id}:m0", b"1")
    assert states(flow, chain_id) == {"0": "ended", "1": "scheduled"}
    assert states(flow, group_id) == {"m0": "ended", "cb": "scheduled"}


def delayed_at(link: int) -> Chain:
    return chain_of(link).then("late", delay="1h").then("never")


@pytest.mark.usefixtures("backlog")
@pytest.mark.parametrize(
    "workflow",
    [
        Group().add_chain(delayed_at(1)),
        Group().add("kept", retention="1h").add_chain(delayed_at(1)),
        Group().add("found", delay="1h").add_chain(delayed_at(1)),
        Group().add_chain(delayed_at(101)).on_complete("sum"),
        Chain().then("kept", retention="1h").then_group(Group().add("a").add("late", delay="1h")),
    ],
    ids=["unknown", "finished", "in part", "far link", "end of a chain"],
)
def test_no_task_that_a_backlog_hides_is_missed(flow: Flow, workflow: Chain | Group) -> None:
    id_ = flow.group(workflow) if isinstance(workflow, Group) else flow.chain(workflow)
    while runs := flow.fetch():
        flow.succeed(runs[0])

    def delayed() -> int:
        return sum(id_ in task.decode() for task in flow.redis.zrange(flow.queue("default").scheduled, 0, -1))

    before = delayed()
    assert flow.client.workflow(id_).state == "running"
    assert flow.client.cancel_workflow(id_) == before > 0
    assert (delayed(), flow.client.workflow(id_).state) == (0, "cancelled")


def test_a_link_that_has_just_joined_a_backlog_is_found(flow: Flow) -> None:
    id_ = flow.group(Group().add_chain(chain_of(2)))
    flow.client.enqueue_many([("other", {})] * 1001)
    flow.finish(f"{id_}:m0:0")
    assert states(flow, id_) == {"m0:0": "ended", "m0:1": "pending"}


def test_a_backlog_costs_no_scan_if_all_unfinished_tasks_are_found(flow: Flow) -> None:
    def scans() -> int:
        return flow.redis.info("commandstats").get("cmdstat_scan", {}).get("calls", 0)

    flow.client.enqueue_many([("other", {})] * 1001)
    ids, before = [flow.chain(chain_of(2)), flow.group(group_of(2))], scans()
    assert [flow.client.cancel_workflow(id_) for id_ in ids] == [1, 2]
    assert scans() == before


def test_a_queue_in_which_a_missing_member_may_be_is_stopped_too(flow: Flow) -> None:
    """Queues are read one after another, so a chain that changes between two may be seen in neither."""
    chain = Chain().then("a", queue="other").then("b", queue="other")
    id_ = flow.group(Group().add("found").add_chain(chain).on_complete("sum"))
    run, key = flow.take(f"{id_}:m1:0", "other"), flow.queue("other").task(f"{id_}:m1:0")
    flow.redis.rename(key, f"{key}-hidden")
    assert flow.client.cancel_workflow(id_) == 1
    flow.redis.rename(f"{key}-hidden", key)
    flow.succeed(run, name="other")
    assert left(flow) == set()


def test_a_large_group_is_shown_and_cancelled_whole(flow: Flow, client) -> None:
    group = Group()
    for _ in range(1500):
        group.add("member", {"text": "x" * 1000})
    id_ = client.enqueue_group(group.on_complete("sum")).id
    assert [task.kind for task in client.workflow(id_).tasks] == ["member"] * 1500 + ["sum"]
    assert client.cancel_workflow(id_) == 1500
    assert left(flow) == set()


@pytest.mark.parametrize(
    "following", [Chain().then("a").then("b", queue="new"), chain_of(1).then_group(group_of(2))]
)
def test_nothing_follows_a_task_that_succeeds_after_the_cancellation(flow: Flow, following: Chain) -> None:
    id_ = flow.chain(following)
    run = flow.take(f"{id_}:0")
    assert flow.client.cancel_workflow(id_) == 1
    assert set(states(flow, id_).values()) == {"active", "cancelled"}
    assert flow.succeed(run) == []
    assert left(flow) == set()
    assert flow.client.workflow(id_).state == "cancelled"
    marks = list(flow.redis.scan_iter(f"{flow.namespace.prefix}:*:stopped:{id_}", count=1000))
    assert marks
    assert all(0 < flow.redis.ttl(key) <= 7 * 86_400 for key in marks)


def test_a_cancelled_group_keeps_its_dead_letters_and_has_no_callback(flow: Flow, has_record: bool) -> None:
    id_, other = flow.group(group_of(3)), flow.chain(Chain().then("a", queue="cbq").then("b", queue="cbq"))
    flow.finish(f"{id_}:m0", b"1")
    flow.bury(flow.take(f"{id_}:m1"))
    assert flow.client.cancel_workflow(f"{id_}:cb") == 1
    assert flow.client.cancel_workflow(id_) == 0
    assert states(flow, id_) == {
        "m0": "ended",
        "m1": "archived",
        "m2": "cancelled" if has_record else "ended",
        "cb": "cancelled",
    }
    flow.runner.drive(run_task(flow.queue("default"), f"{id_}:m1"))
    flow.finish(f"{id_}:m1")
    flow.finish(f"{other}:0", name="cbq")
    assert left(flow) == {f"{{cbq}}:t:{other}:1"}


def test_a_damaged_message_hides_no_task(flow: Flow, has_record: bool) -> None:
    id_ = flow.chain(chain_of(2))
    flow.redis.hset(flow.queue("default").task(f"{id_}:0"), "msg", "{")
    assert states(flow, id_) == {"0": "pending"} | ({"1": "waiting"} if has_record else {})
    assert flow.client.cancel_workflow(id_) == 1


@pytest.mark.parametrize("method", ["workflow", "cancel_workflow"])
def test_an_id_of_no_workflow_is_an_error_and_changes_nothing(flow: Flow, method: str) -> None:
    task = flow.client.enqueue("alone")
    before, ask = flow.names(), getattr(flow.client, method)
    with pytest.raises(TaskNotFound, match="no chain or group"):
        ask(task)
    with pytest.raises(TaskNotFound, match="expected the id of a chain"):
        ask("order:42\ud800")
    with pytest.raises(InvalidTask, match="id: must be"):
        ask(chain_of(1))
    assert (flow.names(), flow.state(task.id)) == (before, State.PENDING)


@both_clients
def test_both_clients_show_and_cancel(flow: Flow, bench_url: str, namespace: str, kind) -> None:
    id_ = flow.chain(chain_of(2))
    assert call(kind(bench_url, namespace=namespace), "cancel_workflow", id_) == 1
    assert call(kind(bench_url, namespace=namespace), "workflow", id_).state == "cancelled"
