"""Chains, groups and dead letters whose queues are on several nodes of a cluster."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from chronosd import Chain, Group, Inspector, ResultTimeout, State, TaskNotFound
from chronosd.broker.connection.runners import sync_runner
from chronosd.broker.message import decode
from chronosd.broker.tasks import follow_ups as records
from chronosd.broker.tasks.finish import Retried, retry
from chronosd.broker.tasks.maintenance import forward
from chronosd.broker.workflows.failed_members import report_failures
from chronosd.handlers.earlier_results import Earlier
from chronosd.supervisor.maintenance import follow_ups as maintenance
from chronosd.supervisor.maintenance.burst import Burst
from chronosd.supervisor.maintenance.follow_ups import FollowUps
from chronosd.supervisor.maintenance.workflow_records import WorkflowRecords
from tests.support.queues.flow import Flow
from tests.support.queues.passes import run_pass
from tests.support.queues.sleepers import Gatherer, put_to_sleep
from tests.support.servers.cluster import Cluster
from tests.support.waiting import LONG_S, wait_until


@pytest.fixture
def queues(cluster: Cluster) -> list[str]:
    """One on each primary."""
    return [cluster.queue_on(node) for node in cluster.primaries]


@pytest.fixture
def flow(cluster: Cluster, namespace: str) -> Iterator[Flow]:
    runner = sync_runner(cluster.url, timeout_s=LONG_S, waits_for_stalled_node=True)
    one = Flow(cluster.url, None, runner, namespace)  # type: ignore[arg-type] # no client sees all nodes
    yield one
    one.client.close()
    runner.close()


@pytest.fixture
def loop(flow: Flow, queues: list[str]) -> FollowUps:
    return FollowUps(flow.namespace, [flow.queue(name) for name in queues], 0.1, 60)


@pytest.fixture
def at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Records are deleted at the second delivery, without waiting for it."""
    monkeypatch.setattr(records, "KEPT_S", 0.0)
    monkeypatch.setattr(maintenance, "KEPT_S", 0.0)


def deliver(flow: Flow, loop: FollowUps) -> int:
    """How many were delivered by one pass."""
    done, replies = run_pass(flow.runner, loop)
    assert not done.errors
    return replies.count("delivered") + replies.count("known")


def left(flow: Flow, name: str) -> int:
    return flow.run(records.count_follow_ups(flow.queue(name)))


def test_a_chain_goes_on_at_another_node(
    flow: Flow, loop: FollowUps, cluster: Cluster, queues: list[str]
) -> None:
    first, second, _ = queues
    id_ = flow.chain(Chain().then("a", queue=first).then("b", queue=second).then("c", queue=first))
    flow.finish(f"{id_}:0", b"1", first)
    assert flow.fetch(second) == []
    assert deliver(flow, loop) == 1
    assert deliver(flow, loop) == 0
    run = flow.take(f"{id_}:1", second)
    assert decode(run.msg or b"").workflow["prev_result"] == "MQ=="
    assert flow.succeed(run, None, second) == []
    assert deliver(flow, loop) == 1
    flow.finish(f"{id_}:2", None, first)
    assert deliver(flow, loop) == 0
    with Inspector(cluster.url, namespace=flow.namespace.prefix, timeout=LONG_S) as inspector:
        assert set(inspector.queue_names()) == {first, second}


def test_what_another_daemon_has_delivered_is_not_done_again(
    flow: Flow, loop: FollowUps, queues: list[str]
) -> None:
    first, second, _ = queues
    id_ = flow.chain(Chain().then("a", queue=first).then("b", queue=second))
    flow.finish(f"{id_}:0", None, first)
    assert deliver(flow, loop) == 1
    flow.finish(f"{id_}:1", None, second)
    other = FollowUps(flow.namespace, [flow.queue(first)], 0.1, 60)
    assert deliver(flow, other) == 1
    assert flow.fetch(second) == []


@pytest.mark.usefixtures("at_once")
def test_a_record_outlives_the_loss_of_what_it_had_enqueued(
    flow: Flow, loop: FollowUps, cluster: Cluster, queues: list[str]
) -> None:
    """A node that fails over may lose the last moment: the next task of a chain was gone, and the chain
    stopped."""
    first, second, _ = queues
    id_ = flow.chain(Chain().then("a", queue=first).then("b", queue=second))
    flow.finish(f"{id_}:0", None, first)
    assert deliver(flow, loop) == 1
    node = cluster.primary_of(second)
    node.redis.delete(*node.redis.keys(f"{flow.namespace.prefix}:{{{second}}}:*"))
    assert left(flow, first) == 1
    assert deliver(flow, loop) == 1
    assert left(flow, first) == 0
    flow.finish(f"{id_}:1", None, second)
    (mark,) = node.redis.keys(f"{flow.namespace.prefix}:{{{second}}}:followed:{first}:*")
    assert node.redis.ttl(mark) <= 600
    assert deliver(flow, loop) == 0


def test_a_group_over_all_nodes_ends_with_its_results_in_order(
    flow: Flow, loop: FollowUps, queues: list[str]
) -> None:
    group = Group().on_complete("sum", queue=queues[1])
    for name in queues:
        group.add("member", queue=name, delay="1ms" if name == queues[0] else None)
    id_ = flow.group(group)
    deliver(flow, loop)
    for i, name in enumerate(queues):
        if i == 0:
            wait_until(
                lambda: flow.run(forward(flow.queue(queues[0]), State.SCHEDULED)).moved, what="its time"
            )
        flow.finish(f"{id_}:m{i}", b"%d" % i, name)
    deliver(flow, loop)
    run = flow.take(f"{id_}:cb", queues[1])
    assert decode(run.msg or b"").workflow["group_results"] == ["MA==", "MQ==", "Mg=="]


def test_a_group_within_a_chain_begins_on_all_nodes(flow: Flow, loop: FollowUps, queues: list[str]) -> None:
    first, second, third = queues
    group = Group().add("x", queue=first).add("x", queue=second).on_complete("y", queue=third)
    id_ = flow.chain(Chain().then("a", queue=first).then_group(group).then("z", queue=first))
    flow.finish(f"{id_}:0", None, first)
    for name in (first, second):
        while not (found := flow.fetch(name)):
            assert deliver(flow, loop)
        assert flow.succeed(found[0], b"7", name) == []
    while not (found := flow.fetch(third)):
        assert deliver(flow, loop)
    assert decode(found[0].msg or b"").workflow["group_results"] == ["Nw==", "Nw=="]
    assert flow.succeed(found[0], None, third) == []
    assert deliver(flow, loop) == 1
    assert flow.fetch(first)


def test_a_deleted_member_ends_its_group_on_another_node(
    flow: Flow, loop: FollowUps, cluster: Cluster, queues: list[str]
) -> None:
    id_ = flow.group(Group().add("x", queue=queues[0]).on_complete("y", queue=queues[1]))
    deliver(flow, loop)
    with Inspector(cluster.url, namespace=flow.namespace.prefix, timeout=LONG_S) as inspector:
        inspector.delete_task(f"{id_}:m0", queues[0])
        assert deliver(flow, loop) == 1
        assert inspector.show_task(queues[1], f"{id_}:cb").state is State.ARCHIVED


def test_what_cannot_be_delivered_stays_and_stops_nothing_else(
    flow: Flow, loop: FollowUps, cluster: Cluster, queues: list[str]
) -> None:
    first, wrong, right = queues
    key = flow.queue(wrong).stream
    cluster.primary_of(wrong).redis.set(key, "no stream")
    ids = [flow.chain(Chain().then("a", queue=first).then("b", queue=name)) for name in (wrong, right)]
    for id_ in ids:
        flow.finish(f"{id_}:0", None, first)
    done = flow.runner.drive(loop.run_once())
    assert list(done.errors) == [wrong]
    assert "WRONGTYPE" in str(done.errors[wrong])
    assert flow.take(f"{ids[1]}:1", right)
    assert left(flow, first) == 2
    cluster.primary_of(wrong).redis.delete(key)
    assert deliver(flow, loop) == 1
    assert flow.take(f"{ids[0]}:1", wrong)


def test_a_queue_that_moves_meanwhile_gets_every_task(flow: Flow, loop: FollowUps, cluster: Cluster) -> None:
    """The first queue's node still has a part of the second one's keys, and must not write beside them."""
    source, target, _ = cluster.primaries
    first, second = cluster.queue_on(source), cluster.queue_on(source, index=1)
    flow.client.enqueue("later", {}, queue=second, delay="1h")  # a node knows by missing keys that they move
    chains = [flow.chain(Chain().then("a", queue=first).then("b", queue=second)) for _ in range(40)]
    members = [flow.chain(Chain().then("b", queue=second)) for _ in range(10)]
    runs = flow.fetch(first, 40)
    groups: list[str] = []

    def go_on() -> None:
        if runs:
            assert flow.succeed(runs.pop(), None, first) == []
        if len(groups) < 10:
            groups.append(flow.group(Group().add("b", queue=second).on_complete("c", queue=first)))

    go_on()
    cluster.move_slot(second, target, after_each_key=go_on)
    try:
        while runs:
            go_on()
        while deliver(flow, loop):
            pass
        expected = {*(f"{id_}:1" for id_ in chains), *(f"{id_}:0" for id_ in members)}
        expected |= {f"{id_}:m0" for id_ in groups}
        found = flow.fetch(second, 100)
        assert len(found) == len(expected)
        assert {run.task_id for run in found} == expected
    finally:
        cluster.move_slot(second, source)


@pytest.mark.usefixtures("at_once")
def test_a_burst_waits_for_what_is_on_its_way(flow: Flow, loop: FollowUps, queues: list[str]) -> None:
    first, second, _ = queues
    burst = Burst([flow.queue(first), flow.queue(second)], frozenset, has_nodes=True)
    id_ = flow.chain(Chain().then("a", queue=first).then("b", queue=second))
    flow.finish(f"{id_}:0", None, first)
    for _ in range(3):
        flow.runner.drive(burst.run_once())
    assert not burst.is_drained
    while deliver(flow, loop):
        pass
    flow.finish(f"{id_}:1", None, second)
    for _ in range(2):
        flow.runner.drive(burst.run_once())
    assert burst.is_drained


# -- backlogs ---------------------------------------------------------------------------------------------


def spread(flow, members, queue, callback_queue):
    """A group whose members are records in the queue of its callback."""
    group = Group().on_complete("sum", queue=callback_queue)
    for _ in range(members):
        group.add("member", queue=queue, retention="1h")
    return flow.client.enqueue_group(group)


def catch_up(flow, loop):
    """Runs passes until the loop asks for a pause; returns the last one."""
    for _ in range(50):
        if (done := flow.runner.drive(loop.run_once())).next_in_s != 0:
            return done
    raise AssertionError("the loop never pauses")


@pytest.mark.parametrize("is_served", [True, False])
@pytest.mark.parametrize("frozen_s", [11, 62, 3600])
def test_a_backlog_is_delivered_and_deleted_without_pauses(flow, queues, is_served, frozen_s):
    home, target, _ = queues
    spread(flow, 450, target, home)
    now = 0.0
    loop = FollowUps(flow.namespace, [flow.queue(home if is_served else target)], 0.1, 15, lambda: now)
    catch_up(flow, loop)
    assert len(flow.fetch(target, 500)) == left(flow, home) == 450
    now += frozen_s
    catch_up(flow, loop)
    assert left(flow, home) == 0
    assert flow.fetch(target) == []


def test_records_in_a_queue_that_is_not_served_are_found_within_half_a_second(flow, queues):
    home, target, _ = queues
    now = 0.0
    loop = FollowUps(flow.namespace, [flow.queue(target)], 0.1, 15, lambda: now)
    assert deliver(flow, loop) == 0
    spread(flow, 3, target, home)
    now += 0.5
    assert deliver(flow, loop) == 3


def test_while_all_queues_sleep_only_a_queue_that_is_new_is_found_later(flow, queues):
    home, target, _ = queues
    now = 0.0
    loop = FollowUps(flow.namespace, [flow.queue(target)], 0.1, 15, lambda: now, sleeps=lambda name: True)
    assert deliver(flow, loop) == 0
    spread(flow, 3, target, home)
    now += 4.5
    assert deliver(flow, loop) == 0  # the list of queues was not read again
    now += 0.5
    assert deliver(flow, loop) == 3
    for pause_s in (11, 0.5):
        now += pause_s
        catch_up(flow, loop)
    assert left(flow, home) == 0
    spread(flow, 2, target, home)
    now += 0.5
    assert deliver(flow, loop) == 2


def test_pages_of_undeliverable_records_do_not_keep_later_ones(flow, cluster, queues):
    home, wrong, right = queues
    redis, key = cluster.primary_of(wrong).redis, flow.queue(wrong).stream
    redis.set(key, "no stream")
    spread(flow, 250, wrong, home)
    spread(flow, 150, right, home)
    now = 0.0
    loop = FollowUps(flow.namespace, [flow.queue(home)], 0.1, 15, lambda: now)
    catch_up(flow, loop)
    now += 11
    assert list(catch_up(flow, loop).errors) == [wrong]
    assert left(flow, home) == 250
    redis.delete(key)
    assert not catch_up(flow, loop).errors
    assert len(flow.fetch(wrong, 500)) == 250


def backdate(flow, cluster, name, seconds):
    """Gives the records of a queue older ids."""
    redis, key = cluster.primary_of(name).redis, flow.queue(name).follow_ups
    found = redis.xrange(key)
    redis.delete(key)
    for number, (_, fields) in enumerate(found):
        redis.xadd(key, fields, f"{round((time.time() - seconds) * 1000)}-{number}")


@pytest.mark.usefixtures("at_once")
def test_records_are_found_after_a_failover_has_set_their_ids_back(flow, loop, cluster, queues):
    home, target, _ = queues
    spread(flow, 1, target, home)
    catch_up(flow, loop)
    spread(flow, 1, target, home)
    backdate(flow, cluster, home, 3600)
    assert deliver(flow, loop) + deliver(flow, loop) == 1
    assert len(flow.fetch(target, 5)) == 2


def test_the_doctor_reports_old_records(flow, loop, cluster, queues):
    home, target, _ = queues
    with Inspector(cluster.url, namespace=flow.namespace.prefix, timeout=LONG_S) as inspector:

        def findings():
            return [one for one in inspector.examine().findings if one.code == "follow-ups"]

        spread(flow, 150, target, home)
        assert findings() == []
        backdate(flow, cluster, home, 120)
        (found,) = findings()
        assert (found.queue, found.is_error) == (home, True)
        assert found.problem.startswith("150 records are waiting")
        assert found.problem.endswith(f"have not reached {target}")
        assert deliver(flow, loop) == 100
        assert [one.is_error for one in findings()] == [True]
        deliver(flow, loop)
        assert [one.is_error for one in findings()] == [False]


def test_the_result_of_a_member_that_is_on_its_way_is_waited_for(flow, loop, queues):
    home, target, _ = queues
    group = spread(flow, 1, target, home)
    (member,) = group.members
    with ThreadPoolExecutor() as pool:
        result = pool.submit(flow.client.result, member, timeout=LONG_S)
        with pytest.raises(ResultTimeout, match="still pending"):
            flow.client.result(member.id, timeout=0.05)
        with pytest.raises(TaskNotFound):
            flow.client.result(f"{group.id}:m1", timeout=LONG_S)
        deliver(flow, loop)
        flow.finish(member.id, b"7", target)
        assert result.result() == 7


@pytest.mark.parametrize(("is_cancelled", "days"), [(False, 21), (True, 365)])
def test_a_member_keeps_its_group_open_on_another_node(flow, loop, cluster, queues, is_cancelled, days):
    home, target, _ = queues
    group = spread(flow, 1, target, home)
    deliver(flow, loop)
    (run,) = flow.fetch(target)
    if is_cancelled:
        flow.client.cancel(run.task_id, target)
    flow.run(retry(flow.queue(target), [Retried(run.entry, run.task_id, decode(run.msg), 14 * 86_400)]))
    deliver(flow, loop)
    left_s = cluster.primary_of(home).redis.ttl(flow.queue(home).group(group.id))
    assert left_s == pytest.approx(days * 86_400, abs=120)


def test_a_chain_between_two_nodes_is_found_and_cancelled(
    flow: Flow, loop: FollowUps, queues: list[str]
) -> None:
    first, second, _ = queues
    id_ = flow.chain(Chain().then("a", queue=first).then("b", queue=second).then("c", queue=first))
    flow.finish(f"{id_}:0", None, first)
    found = flow.client.workflow(id_)
    assert found.state == "running"
    assert [(task.kind, task.state) for task in found.tasks] == [
        ("a", "ended"),
        ("b", "pending"),
        ("c", "waiting"),
    ]
    flow.client.cancel_workflow(id_)
    assert deliver(flow, loop) == 1
    assert flow.fetch(second) == []
    assert flow.client.workflow(id_).state == "cancelled"


def test_a_chain_behind_a_backlog_of_records_is_cancelled(
    flow: Flow, loop: FollowUps, queues: list[str]
) -> None:
    first, second, third = queues
    id_ = flow.chain(Chain().then("a", queue=first).then("b", queue=second))
    flow.finish(f"{id_}:0", None, first)
    group = Group()
    for _ in range(1001):
        group.add("other", queue=third)
    flow.group(group.on_complete("sum", queue=first))
    flow.client.cancel_workflow(id_)
    while deliver(flow, loop):
        pass
    assert (flow.fetch(second), flow.client.workflow(id_).state) == ([], "cancelled")


def test_a_group_that_has_yet_to_begin_on_its_node_is_cancelled(
    flow: Flow, loop: FollowUps, queues: list[str]
) -> None:
    first, second, third = queues
    group = Group().add("x", queue=second).on_complete("y", queue=third)
    id_ = flow.chain(Chain().then("a", queue=first).then_group(group))
    flow.finish(f"{id_}:0", None, first)
    flow.client.cancel_workflow(id_)
    assert deliver(flow, loop) + deliver(flow, loop) == 1
    assert flow.fetch(second) == []


def test_a_cancelled_group_whose_members_are_all_on_their_way_leaves_no_set(
    flow: Flow, loop: FollowUps, cluster: Cluster, queues: list[str]
) -> None:
    first, second, _ = queues
    group = Group().add("x", queue=second).on_complete("y", queue=first)
    id_ = flow.chain(Chain().then("a", queue=first).then_group(group))
    flow.finish(f"{id_}:0", None, first)
    redis, members = cluster.primary_of(first).redis, flow.queue(first).group(f"{id_}:1")
    assert redis.exists(members)
    flow.client.cancel_workflow(id_)
    deliver(flow, loop)
    assert (redis.exists(members), flow.fetch(second)) == (0, [])


def test_delivered_records_do_not_keep_a_workflow_running(
    flow: Flow, loop: FollowUps, queues: list[str]
) -> None:
    id_ = flow.group(
        Group().add("a", queue=queues[0], retention="1h").add("b", queue=queues[1], retention="1h")
    )
    deliver(flow, loop)
    flow.finish(f"{id_}:m0", None, queues[0])
    flow.finish(f"{id_}:m1", None, queues[1])
    assert flow.client.workflow(id_).state == "finished"


def test_options_and_failures_reach_other_nodes(
    flow: Flow, loop: FollowUps, cluster: Cluster, queues: list[str]
) -> None:
    first, second, third = queues

    def key_of(task_id: str, name: str) -> bytes:
        return cluster.primary_of(name).redis.hget(flow.queue(name).task(task_id), "key")

    group = Group().add("x", queue=first, key="m0").add("x", queue=second, key="m1")
    group.on_complete("y", queue=third, key="cb", allow_failures=True)
    chain = Chain().then_group(group).then("a", queue=first, key="a").then_group(group)
    id_ = flow.chain(chain)
    for stage in (f"{id_}:0", f"{id_}:2"):
        while deliver(flow, loop):
            pass
        assert [key_of(f"{stage}:m0", first), key_of(f"{stage}:m1", second)] == [b"m0", b"m1"]
        flow.bury(flow.take(f"{stage}:m0", first), first)
        flow.runner.drive(report_failures(flow.queue(first)))
        flow.client.cancel(f"{stage}:m1", second)
        deliver(flow, loop)
        assert key_of(f"{stage}:cb", third) == b"cb"
        run = flow.take(f"{stage}:cb", third)
        assert Earlier(decode(run.msg or b"").workflow).group_failures() == {0: "boom", 1: "deleted"}
        flow.succeed(run, None, third)
        if deliver(flow, loop):
            assert key_of(f"{id_}:1", first) == b"a"
            flow.finish(f"{id_}:1", None, first)
    assert flow.client.workflow(id_).state == "finished"


def test_a_workflow_runs_while_its_task_is_in_transit_and_no_longer(
    flow: Flow, loop: FollowUps, queues: list[str]
) -> None:
    first, second, third = queues
    group = Group().add("b", queue=second).on_complete("c", queue=third, allow_failures=True)
    id_ = flow.chain(Chain().then("a", queue=first).then_group(group).then("d", queue=first))
    for step in (
        lambda: flow.finish(f"{id_}:0", None, first),
        lambda: deliver(flow, loop),
        lambda: deliver(flow, loop),
        lambda: flow.bury(flow.take(f"{id_}:1:m0", second), second),
        lambda: flow.runner.drive(report_failures(flow.queue(second))),
        lambda: deliver(flow, loop),
        lambda: flow.finish(f"{id_}:1:cb", None, third),
        lambda: deliver(flow, loop),
    ):
        step()
        assert [flow.client.status(asked).state for asked in (id_, f"{id_}:2")] == [
            State.ACTIVE,
            State.PENDING,
        ]
    flow.finish(f"{id_}:2", None, first)
    assert (left(flow, third) > 0, flow.client.status(id_).state) == (True, State.COMPLETED)


@pytest.mark.parametrize("end", ["cancel", "delete_task"])
def test_the_end_of_a_parent_cancels_its_children_on_all_nodes(
    flow: Flow, queues: list[str], end: str
) -> None:
    """The daemon of the parent's queue does it alone. A child that sleeps is archived."""
    parent = Gatherer(flow, queues[0])
    waits = {
        name: parent.attempt(lambda task, name=name: task.run(name, Chain().then("child", queue=name))).wait
        for name in queues
    }
    parent.sleep_in(waits)
    sleeping = put_to_sleep(flow, name=queues[1])
    flow.runner.drive(WorkflowRecords().check(parent.queue))
    assert [flow.client.workflow(wait.child).state for wait in waits.values()] == ["running"] * 3
    with Inspector.sharing(flow.client) as inspector:
        getattr(inspector, end)(parent.id, queues[0])
        flow.runner.drive(WorkflowRecords().check(parent.queue))
        children = [flow.client.workflow(wait.child).tasks[0] for wait in waits.values()]
        assert [child.state for child in children] == ["cancelled", "archived", "cancelled"]
        assert inspector.find_task(sleeping).steps == {"charge": 7}
    assert flow.client.status(parent.id).error == ("cancelled" if end == "cancel" else None)


def test_the_rerun_of_a_dead_letter_on_another_node_outlives_the_parent(
    flow: Flow, queues: list[str]
) -> None:
    parent = Gatherer(flow, queues[0])
    chain = Chain().then("child", queue=queues[1]).then("next", queue=queues[2])
    parent.sleep_in(parent.children(1, chain))
    flow.bury(run := flow.fetch(queues[1])[0], queues[1])
    flow.client.cancel(parent.id)
    with Inspector.sharing(flow.client) as inspector:
        inspector.run_task(run.task_id)
    for name in queues:
        flow.runner.drive(WorkflowRecords().check(flow.queue(name)))
    assert flow.client.workflow(run.task_id).state == "running"
