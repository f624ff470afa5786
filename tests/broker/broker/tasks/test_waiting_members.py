"""A group stays open, with its results, however long a member waits."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from chronosd import Group, TaskNotFound
from chronosd.broker.message import decode
from chronosd.broker.tasks.finish import Retried, retry
from chronosd.supervisor.maintenance.group_keeper import GroupKeeper
from tests.support.queues.flow import group_of
from tests.support.waiting import LONG_S

DAY_S = 86_400


def days_left(flow, key):
    return round(flow.redis.ttl(key) / DAY_S)


def postpone(flow, run, days):
    """What a sleep, RetryIn, a backoff, an unknown kind and a crash all do."""
    later = Retried(run.entry, run.task_id, decode(run.msg), days * DAY_S)
    return flow.run(retry(flow.queue("default"), [later]))


@pytest.mark.parametrize("has_result", [True, False])
def test_a_group_and_its_results_outlive_a_postponed_member(flow, has_result):
    group_id, home = flow.group(group_of(3)), flow.queue("cbq")
    early, sleeper, late = flow.fetch(count=3)
    flow.succeed(early, b"1" if has_result else None)
    assert postpone(flow, sleeper, 14) == []
    flow.succeed(late, b"3")
    assert days_left(flow, home.group(group_id)) == days_left(flow, home.group_results(group_id)) == 21


def test_a_run_that_has_lost_its_task_does_not_hold_the_group(flow):
    group_id = flow.group(group_of(1))
    (run,) = flow.fetch()
    postpone(flow, run, 1)
    assert postpone(flow, run, 14) == [run.entry]
    assert days_left(flow, flow.queue("cbq").group(group_id)) == 8


def keep_groups(flow):
    """One round of the keeper; returns its errors."""
    now = 0.0
    keeper = GroupKeeper(flow.namespace, lambda: now)
    now += 60
    while (done := flow.runner.drive(keeper.run_once())).next_in_s is not None:
        pass
    return done.errors


@pytest.mark.parametrize("place", ["stream", "retry", "scheduled"])
def test_a_group_is_renewed_while_its_member_waits_behind_other_tasks(flow, place):
    queue, home = flow.queue("default"), flow.queue("cbq")
    waiting, held, abandoned = (flow.group(group_of(1)) for _ in range(3))
    ids = [*(f"other{i}" for i in range(700)), "no-group:m0", f"{waiting}:m0", f"{held}:m0"]
    with flow.redis.pipeline() as pipe:
        pipe.delete(queue.stream).hset(queue.task("no-group:m0"), "msg", "damaged").set(home.retry, "no set")
        for number, task_id in enumerate(ids):
            if place == "stream":
                pipe.xadd(queue.stream, {"task_id": task_id}, f"{int(time.time() - 6 * DAY_S)}000-{number}")
            else:
                pipe.zadd(getattr(queue, place), {task_id: time.time() + 8 * DAY_S})
        for group_id, days in ((waiting, 1), (held, 100), (abandoned, 1)):
            pipe.expire(home.group(group_id), days * DAY_S)
        pipe.sadd(flow.namespace.queues, "cbq").execute()
    assert list(keep_groups(flow)) == ["cbq"]
    assert [days_left(flow, home.group(one)) for one in (waiting, held, abandoned)] == [7, 100, 1]


def test_the_result_of_a_callback_is_waited_for_while_its_group_is_open(flow):
    group = flow.client.enqueue_group(Group().add("member").on_complete("merge", retention="1h"))
    with ThreadPoolExecutor() as pool:
        result = pool.submit(flow.client.result, group.callback_id, timeout=LONG_S)
        with pytest.raises(TaskNotFound, match="its group is still waiting"):
            flow.client.result(group.callback_id, timeout=0.05)
        with pytest.raises(TaskNotFound, match="no task"):
            flow.client.result("unknown:cb", timeout=LONG_S)
        flow.finish(group.members[0].id)
        flow.finish(group.callback_id, b"7")
        assert result.result() == 7
