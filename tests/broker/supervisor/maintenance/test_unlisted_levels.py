"""A priority level that a Django project does not list is served if it has tasks, and removed if not."""

from pathlib import Path

import pytest

from chronosd.broker import server
from chronosd.broker.commands import call
from chronosd.broker.keys import GROUP
from chronosd.broker.tasks import limits
from chronosd.broker.tasks.enqueue import register_queues
from chronosd.config.load import parse
from chronosd.config.pools import select_pools
from chronosd.config.priority_queues import unlisted_levels, with_levels
from chronosd.inspector.operations import set_paused
from chronosd.supervisor.maintenance.unlisted_levels import UnlistedLevels
from chronosd.task import SET_STATES
from tests.support.waiting import LONG_S

GO_SERVER = "3f2a9c1e-0b7d-4e55-8a10-6c9d2e4f7b31"


@pytest.fixture
def level(bencher):
    """The level ``q.high``, registered as a daemon of 1.3.0 leaves it."""
    level = bencher("q.high")
    level.group()
    level.run(register_queues(level.namespace, ["q", "q.high", "q.low", "other.high"]))
    return level


def project(queues="[q]"):
    return parse(f"django: mysite.settings\nqueues: {queues}", source="chronos.yaml", base=Path("/srv/app"))


def sweep(bench, queues="[q]"):
    """Runs a pass, and returns the occupied levels and the registered queues."""
    work = UnlistedLevels(bench.namespace, lambda: project(queues))
    assert work.occupied is None
    assert bench.runner.drive(work.run_once()).errors == {}
    return work.occupied, {name.decode() for name in bench.redis.smembers(bench.namespace.queues)}


def test_an_empty_level_is_removed_with_its_stream_and_its_pause(bench, level):
    bench.run(limits.pause(bench.namespace, "q.high"))
    assert sweep(bench, "[q, q.low]") == (set(), {"q", "q.low", "other.high"})
    assert not bench.redis.exists(bench.namespace.paused, level.queue.stream)


@pytest.mark.parametrize("content", ["pending", "active", "a stored schedule", *SET_STATES])
def test_a_level_that_is_not_empty_is_occupied(bench, level, client, content):
    if content == "pending":
        level.add("a")
    elif content == "active":
        level.take("a")
    elif content == "a stored schedule":
        client.schedule("hourly", "job", every="1h", queue="q.high")
    else:
        level.redis.zadd(level.queue.set_of(content), {"a": 5})
    assert sweep(bench) == ({"q.high"}, {"q", "q.high", "other.high"})


@pytest.mark.parametrize("server_of_level", ["a daemon", "chronos-go"])
def test_an_empty_level_stays_while_it_is_served(bench, level, server_of_level):
    if server_of_level == "a daemon":
        bench.redis.zadd(bench.namespace.daemons, {"q.high served": bench.run(server.time()) + LONG_S})
    else:
        level.redis.xgroup_createconsumer(level.queue.stream, GROUP, GO_SERVER)
    assert sweep(bench) == (set(), {"q", "q.high", "other.high"})
    assert level.redis.exists(level.queue.stream)


def test_a_go_server_that_has_ended_keeps_no_level(bench, level):
    level.redis.xgroup_createconsumer(level.queue.stream, GROUP, GO_SERVER)
    work = UnlistedLevels(bench.namespace, lambda: project().model_copy(update={"recover_min_idle": -1}))
    bench.runner.drive(work.run_once())
    assert not level.redis.exists(level.queue.stream)


def test_a_daemon_that_has_ended_keeps_no_level(bench, level):
    level.redis.xgroup_createconsumer(level.queue.stream, GROUP, "host-1a2b3c4d-0")
    bench.redis.zadd(bench.namespace.daemons, {"q.high served": bench.run(server.time()) - 60})
    assert sweep(bench) == (set(), {"q", "other.high"})


def test_a_task_that_arrives_during_the_removal_keeps_its_level(bench, level):
    steps = UnlistedLevels(bench.namespace, lambda: project("[q, q.low]")).run_once()
    deletion = call("drop_stream", (level.queue.stream,), [], bool)

    def with_arrival():
        commands = next(steps)
        while True:
            if commands[0].words == deletion.words:
                level.add("a")
            try:
                commands = steps.send((yield commands))
            except StopIteration:
                return

    bench.runner.drive(with_arrival())
    assert level.look().waiting == ["a"]
    assert bench.redis.sismember(bench.namespace.queues, "q.high")


def test_a_level_that_cannot_be_read_is_reported_and_kept(bench, level):
    level.redis.set(level.queue.stream, "text")
    work = UnlistedLevels(bench.namespace, project)
    assert list(bench.runner.drive(work.run_once()).errors) == ["q.high"]
    assert bench.redis.sismember(bench.namespace.queues, "q.high")


def test_a_level_gets_the_settings_and_the_pool_of_its_queue():
    whole = project("{q: {max_in_flight: 2}, q.low: 1, ocr: 1}\npools: {gpu: {queues: [ocr]}}")
    config = with_levels(select_pools(whole, ["default"]), {"q.high", "q.low", "q.low.high", "ocr.high"})
    assert {name: queue.max_in_flight or None for name, queue in config.queues.items()} == {
        "q": 2,
        "q.high": 2,
        "q.low": None,
    }
    assert set(config.all_queues) == {"q", "q.high", "q.low", "ocr"}


def test_a_name_that_would_be_too_long_is_no_level():
    name = "q" * 196
    assert list(unlisted_levels(project(f"[{name}]"))) == [f"{name}.low"]


def test_a_pause_covers_the_unlisted_levels_that_exist(bench, level, inspector):
    bench.redis.srem(bench.namespace.queues, "q.low")
    assert set_paused(inspector, project(), ["q"], True) == {"q.high": True, "q": True}
