"""The defaults of a `Worker` never override the settings of a daemon on the same queue."""

import re
import time

import pytest

from chronosd import Client, handler
from chronosd.broker import server
from chronosd.broker.keys import GROUP
from chronosd.supervisor.maintenance.janitor import Janitor
from chronosd.supervisor.maintenance.recoverer import Recoverer
from chronosd.supervisor.maintenance.unset_limits import UnsetLimits
from tests.support.waiting import LONG_S, wait_until

FAST = {"recover_interval": 0.05, "janitor": {"interval": 0.1}}


@handler("defaults:length", retention="1h")
def length(text: str) -> int:
    return len(text)


def maintenance_of(worker):
    return worker._engine._supervisor.maintenance


def wait_for_passes(worker, name: str) -> None:
    """Also ends the grace period in which nothing is recovered on a server that has just started."""
    grace, loop = maintenance_of(worker)._grace, maintenance_of(worker)._loops[name]
    wait_until(lambda: grace._is_renewed)
    grace._until = 0.0
    for _ in range(3):
        wait_until(lambda last=loop.returned_at: loop.returned_at > last)


def announce_daemon(runner, ns, lease_s: float, queue: str = "default") -> None:
    runner.run(server.announce(ns, "other-1", lease_s, [queue], limits={queue: None}))


def abandoned_task(client, redis, ns, idle_s: int):
    """A task of another host, whose lease was last renewed so long ago."""
    task, stream = client.enqueue(length.bind("abc")), ns.queue("default").stream
    redis.xgroup_create(stream, GROUP, "0")
    redis.xreadgroup(GROUP, "other-1-0", {stream: ">"})
    redis.xclaim(stream, GROUP, "other-1-0", 0, [redis.xrange(stream)[0][0]], idle=idle_s * 1000)
    return task


@pytest.mark.parametrize(
    ("limits", "kept"),
    [({}, (10_002, 1)), ({"max_completed": 10_001, "archived_retention": "1d"}, (10_001, 0))],
)
def test_the_janitor_applies_only_the_limits_that_were_given(in_process, redis, ns, limits, kept):
    queue, now = ns.queue("default"), time.time()
    redis.zadd(queue.completed, {"expired": now - 1} | {f"t{i}": now + 3600 for i in range(10_002)})
    redis.zadd(queue.archived, {"old": now - 100 * 86400})
    with in_process(length, janitor={"interval": 0.1, **limits}) as worker:
        wait_until(lambda: redis.zscore(queue.completed, "expired") is None)
        wait_for_passes(worker, Janitor.name)
    assert (redis.zcard(queue.completed), redis.zcard(queue.archived)) == kept


@pytest.mark.parametrize(
    ("limits", "excess", "has_daemon", "warned"),
    [
        ({}, 1, False, ["archived_retention"]),
        ({"archived_retention": 0}, 1, False, []),
        ({}, 0, False, []),
        ({}, 1, True, []),
    ],
)
def test_without_a_daemon_it_warns_once_of_dead_letters_that_a_daemon_would_delete(
    in_process, runner, redis, ns, caplog, limits, excess, has_daemon, warned
):
    queue, now = ns.queue("default"), time.time()
    redis.zadd(queue.archived, {"old": now - (89 + 2 * excess) * 86400})

    def is_checked():
        if has_daemon:
            announce_daemon(runner, ns, 30)
        passes.add(maintenance_of(worker)._loops[UnsetLimits.name].returned_at)
        return len(passes) > 4

    passes = set()
    if has_daemon:
        announce_daemon(runner, ns, 30)
    with in_process(length, janitor={"interval": 0.1, **limits}) as worker:
        wait_until(is_checked)
    assert re.findall(r"set janitor\.(\w+)", caplog.text) == warned


@pytest.mark.parametrize(("keys", "is_kept"), [({}, True), ({"on_dead_letter": None}, False)])
def test_what_a_daemon_has_published_stays(in_process, redis, ns, keys, is_kept):
    for key in (ns.on_dead_letter, ns.renamed):
        redis.hset(key, "default", "{}")
    with in_process(length, **FAST, **keys) as worker:
        wait_for_passes(worker, Recoverer.name)
    assert (redis.hexists(ns.on_dead_letter, "default"), redis.hlen(ns.renamed)) == (is_kept, 1)


def test_a_task_above_the_default_max_payload_is_not_archived(in_process, client, redis_url, namespace):
    size = 2 << 20
    with Client(redis_url, namespace=namespace, timeout=LONG_S, max_payload=size) as generous:
        task = generous.enqueue("defaults:length", {"text": "x" * (size - 100)}, retention="1h")
    with in_process(length):
        assert client.result(task, timeout=LONG_S) == size - 100


def test_a_lease_lasts_as_long_as_its_daemon_has_announced(in_process, client, redis, runner, ns):
    abandoned_task(client, redis, ns, idle_s=100)
    announce_daemon(runner, ns, 3600)
    for member in redis.zrange(ns.daemons, 0, -1):  # it drains, and no longer announces itself
        redis.zincrby(ns.daemons, -100, member)
    with in_process(length, **FAST) as worker:
        wait_for_passes(worker, Recoverer.name)
    assert redis.xpending(ns.queue("default").stream, GROUP)["pending"] == 1


def test_leases_are_renewed_often_enough_for_the_daemon(in_process, runner, ns):
    announce_daemon(runner, ns, 3)
    with in_process(length, **FAST) as worker:
        wait_for_passes(worker, Recoverer.name)
        assert maintenance_of(worker)._heartbeat.interval_s == 1


def test_recovery_is_left_to_a_running_daemon_and_a_warning_names_its_file(
    in_process, client, redis, runner, ns, caplog
):
    task = abandoned_task(client, redis, ns, idle_s=100)
    announce_daemon(runner, ns, 30)
    for member in redis.zrange(ns.daemons, 0, -1):  # however long this test takes
        redis.zincrby(ns.daemons, LONG_S, member)
    with in_process(length, **FAST) as worker:
        wait_for_passes(worker, Recoverer.name)
        assert redis.xpending(ns.queue("default").stream, GROUP)["pending"] == 1
        redis.delete(ns.daemons)
        assert client.result(task, timeout=LONG_S) == 3
    assert caplog.text.count("Worker.from_config") == 1


def test_recovery_is_not_left_to_another_worker_or_a_daemon_of_other_queues(
    in_process, client, redis, runner, ns, caplog
):
    task = abandoned_task(client, redis, ns, idle_s=100)
    announce_daemon(runner, ns, 3600, "other")
    with in_process(length, **FAST), in_process(length, **FAST) as worker:
        wait_for_passes(worker, Recoverer.name)
        assert client.result(task, timeout=LONG_S) == 3
    assert "Worker.from_config" not in caplog.text
