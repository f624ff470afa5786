"""The key, priority and expiry of every task of a workflow, and callbacks that run although members fail."""

from datetime import UTC, datetime

import pytest

from chronosd import Chain, Group, Inspector, Kind, State
from chronosd.broker import server
from chronosd.broker.admin.actions import delete_task, run_task, trim_members
from chronosd.broker.message import decode
from chronosd.broker.tasks import finish
from chronosd.broker.tasks.maintenance import trim
from chronosd.broker.tasks.workflow import no_successor
from chronosd.broker.workflows.failed_members import report_failures
from chronosd.handlers.earlier_results import Earlier
from tests.support.queues.flow import Flow


def options(flow: Flow, task_id: str, name: str = "default") -> tuple[str, int]:
    key, priority = flow.redis.hmget(flow.queue(name).task(task_id), "key", "priority")
    return (key or b"").decode(), int(priority or 0)


def field(flow: Flow, task_id: str, name: str) -> bytes | None:
    return flow.redis.hget(flow.queue("default").task(task_id), name)


def finish_all(flow: Flow) -> list[tuple[str, str, int]]:
    """Runs the tasks one at a time; returns their ids without the UUID, keys and priorities."""
    seen = []
    while runs := flow.fetch():
        seen.append((runs[0].task_id[37:], *options(flow, runs[0].task_id)))
        flow.succeed(runs[0])
    return seen


def test_each_task_of_a_chain_has_its_own_options(flow: Flow) -> None:
    by_customer = Kind("pay", key=lambda args: args["customer"], priority=7)
    first = Group().add("a", key="a").add("b").add("c", key='ü "/', priority=5).on_complete("sum")
    second = Group().add("d", priority=-1).add("e", key="e").on_complete("sum", key="cb")
    chain = Chain().then(by_customer, {"customer": 1}).then("plain").then_group(first).then_group(second)
    chain.then(by_customer, {"customer": 2}, priority=0).then_group(Group().add(by_customer, key=False))
    flow.chain(chain)
    seen = finish_all(flow)
    assert seen[2] == ("2:m2", 'ü "/', 5), "the priority takes effect"
    assert sorted(seen) == [
        *[("0", "1", 7), ("1", "", 0)],
        *[("2:cb", "", 0), ("2:m0", "a", 0), ("2:m1", "", 0), ("2:m2", 'ü "/', 5)],
        *[("3:cb", "cb", 0), ("3:m0", "", -1), ("3:m1", "e", 0)],
        *[("4", "2", 0), ("5:m0", "", 7)],
    ]


def test_each_task_of_a_group_has_its_own_options(flow: Flow) -> None:
    group = Group().add_chain(Chain().then("a", key="a").then("b", key="b")).add("c", priority=1)
    flow.group(group.on_complete("sum", key="cb"))
    assert finish_all(flow) == [("m1", "", 1), ("m0:0", "a", 0), ("m0:1", "b", 0), ("cb", "cb", 0)]
    flow.chain(Chain().then_group(Group().add("a", key="a")).then("sum", key="cb").then("z", key="z"))
    assert finish_all(flow) == [("0:m0", "a", 0), ("0:cb", "cb", 0), ("1", "z", 0)]


def test_a_task_carries_only_the_options_of_later_tasks(flow: Flow) -> None:
    group = Group().add("a", key="a", retention="1h").add("b", key="b").on_complete("sum", key="cb")
    id_ = flow.chain(Chain().then("first").then_group(group))
    flow.finish(f"{id_}:0")
    assert {field(flow, f"{id_}:1:m{i}", "plan") for i in range(2)} == {b'\n:1:cb {"key":"cb"}'}
    finish_all(flow)
    assert (flow.state(f"{id_}:1:m0"), field(flow, f"{id_}:1:m0", "plan")) == (State.COMPLETED, None)


@pytest.mark.parametrize("in_chain", [False, True])
def test_members_with_one_key_and_delay_keep_their_order(flow: Flow, in_chain: bool) -> None:
    group = Group()
    for _ in range(12):
        group.add("a", key="k", delay="1h")
    flow.chain(Chain().then("first").then_group(group)) if in_chain else flow.group(group)
    finish_all(flow)
    due = flow.redis.zrange(flow.queue("default").scheduled, 0, -1)
    assert [int(task_id.rpartition(b"m")[2]) for task_id in due] == list(range(12))


def test_a_duration_counts_from_when_its_task_is_enqueued(flow: Flow) -> None:
    instant = datetime(2099, 1, 1, tzinfo=UTC)
    id_ = flow.chain(Chain().then("a", expires="1m").then("b", expires="1h").then("c", expires=instant))
    for index, within_ms in enumerate((60_000, 3_600_000)):
        expires_at, enqueued_at = (field(flow, f"{id_}:{index}", n) for n in ("expires_at", "enqueued_at"))
        assert int(expires_at or 0) - int(enqueued_at or 0) == within_ms
        flow.finish(f"{id_}:{index}")
    assert int(field(flow, f"{id_}:2", "expires_at") or 0) == instant.timestamp() * 1000


def test_a_group_waits_for_an_expired_member_as_for_any_dead_letter(flow: Flow) -> None:
    id_ = flow.group(Group().add("a", expires=-1).on_complete("sum"))
    run, queue = flow.take(f"{id_}:m0"), flow.queue("default")
    move = finish.expired(run.entry, decode(run.msg or b""))
    assert isinstance(move, finish.Archived)
    flow.run(finish.archive(queue, [move]))
    assert flow.redis.ttl(queue.group(id_)) > 300 * 86_400


@pytest.mark.parametrize("line", ["{", "7", '{"key":{},"priority":"x"}', '{"expires_in_ms":"soon"}'])
def test_a_damaged_plan_loses_no_task(flow: Flow, line: str) -> None:
    id_ = flow.chain(Chain().then("a").then("b", key="b").then("c", key="c"))
    flow.redis.hset(flow.queue("default").task(f"{id_}:0"), "plan", f'\n:1 {line}\n:2 {{"key":"c"}}')
    assert finish_all(flow) == [("0", "", 0), ("1", "", 0), ("2", "c", 0)]


def report(flow: Flow) -> None:
    while flow.runner.drive(report_failures(flow.queue("default"))) is not None:
        pass


def seen_by(flow: Flow, callback_id: str) -> tuple[list[int | None], dict[int, str]]:
    message = flow.message(callback_id)
    assert message is not None
    assert (flow.state(callback_id), message.last_err) == (State.PENDING, "")
    return Earlier(message.workflow).group_results(int), Earlier(message.workflow).group_failures()


def test_a_callback_sees_every_kind_of_failure(flow: Flow) -> None:
    group = Group().add("succeeds").add("raises").add("expires", expires="1h").add("is cancelled")
    group.add_chain(Chain().then("raises").then("never")).add("is deleted")
    id_, queue = flow.group(group.on_complete("sum", allow_failures=True, key="cb")), flow.queue("default")
    succeeds, raises, expires, cancelled, in_chain = flow.fetch(count=5)
    flow.succeed(succeeds, b"7")
    flow.bury(raises)
    flow.bury(in_chain)
    flow.client.cancel(cancelled.task_id)
    retries = [finish.Retried(run.entry, run.task_id, None, 7200) for run in (expires, cancelled)]
    flow.run(finish.retry(queue, retries))
    flow.runner.drive(delete_task(queue, f"{id_}:m5"))
    assert flow.run(server.backlog(queue)) == 4, "--burst waits for the reports"
    assert flow.redis.ttl(queue.failed) > 0
    assert flow.client.workflow(id_).state == "running"
    report(flow)
    failures = {1: "boom", 2: "expired", 3: "cancelled", 4: "boom", 5: "deleted"}
    assert seen_by(flow, f"{id_}:cb") == ([7, None, None, None, None, None], failures)
    assert finish_all(flow) == [("cb", "cb", 0)]
    assert flow.client.workflow(id_).state == "finished"
    flow.runner.drive(run_task(queue, raises.task_id))
    assert finish_all(flow) == [("m1", "", 0)], "the callback is not repeated"
    assert not [name for name in flow.names() if ":failed" in name or ":group" in name]


def test_a_deleted_member_may_be_the_last(flow: Flow) -> None:
    id_ = flow.group(Group().add("a").on_complete("sum", allow_failures=True))
    flow.client.cancel(f"{id_}:m0")
    assert seen_by(flow, f"{id_}:cb") == ([None], {0: "deleted"})


def test_purged_and_trimmed_members_have_failed(flow: Flow, inspector: Inspector) -> None:
    group = Group().add("trimmed").add("purged dead").add("running").add("pending").add("later", delay="1h")
    id_, queue = (
        flow.group(group.on_complete("sum", queue="default", allow_failures=True)),
        flow.queue("default"),
    )
    trimmed, purged, running = flow.fetch(count=3)
    flow.bury(trimmed)
    flow.runner.drive(
        trim_members(queue, flow.run(trim(queue, State.ARCHIVED, -3600, 0)).aged_members, no_successor)
    )
    flow.bury(purged)
    inspector.delete_task(running.task_id, force=True)
    inspector.purge("default", [State.PENDING, State.SCHEDULED, State.ARCHIVED])
    report(flow)
    assert seen_by(flow, f"{id_}:cb") == ([None] * 5, dict.fromkeys(range(5), "deleted"))
    assert not flow.redis.exists(queue.failed)


def test_a_member_that_is_run_again_before_its_report_has_not_failed(flow: Flow) -> None:
    id_ = flow.group(Group().add("a").on_complete("sum", allow_failures=True))
    flow.bury(flow.take(f"{id_}:m0"))
    flow.runner.drive(run_task(flow.queue("default"), f"{id_}:m0"))
    report(flow)
    flow.finish(f"{id_}:m0", b"1")
    assert seen_by(flow, f"{id_}:cb") == ([1], {})


def test_only_the_group_with_the_option_goes_on(flow: Flow) -> None:
    lenient = Group()
    for _ in range(45):
        lenient.add("b")
    lenient.on_complete("sum", allow_failures=True)
    id_ = flow.chain(Chain().then_group(Group().add("a").on_complete("sum")).then_group(lenient))
    flow.bury(flow.take(f"{id_}:0:m0"))
    report(flow)
    assert flow.client.workflow(id_).state == "blocked"
    flow.revive(f"{id_}:0:m0")
    flow.finish(f"{id_}:0:m0")
    flow.finish(f"{id_}:0:cb")
    for run in flow.fetch(count=45):
        flow.bury(run)
    report(flow)
    assert len(seen_by(flow, f"{id_}:1:cb")[1]) == 45


def test_a_member_whose_message_is_damaged_leaves_the_set_and_blocks_its_group(flow: Flow) -> None:
    id_, queue = flow.group(Group().add("a").on_complete("sum", allow_failures=True)), flow.queue("default")
    flow.bury(flow.take(f"{id_}:m0"))
    flow.redis.hset(queue.task(f"{id_}:m0"), "msg", "{")
    report(flow)
    assert not flow.redis.exists(queue.failed)
    assert flow.client.workflow(id_).state == "blocked"
