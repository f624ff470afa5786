"""The tasks of a priority level that a Django project does not list are moved to the level's queue."""

from itertools import count
from pathlib import Path

import pytest

from chronosd import Client, Inspector
from chronosd.broker import server
from chronosd.broker.keys import GROUP
from chronosd.broker.tasks import limits
from chronosd.broker.tasks.enqueue import register_queues
from chronosd.broker.tasks.move import first_locations, store_moved
from chronosd.config.load import parse
from chronosd.supervisor.maintenance.unlisted_levels import UnlistedLevels
from chronosd.task import SET_STATES, State
from tests.support.waiting import LONG_S

GO_SERVER = "3f2a9c1e-0b7d-4e55-8a10-6c9d2e4f7b31"


@pytest.fixture
def level(bencher):
    """The level ``q.high``, registered as a daemon of 1.3.0 leaves it."""
    level = bencher("q.high")
    level.group()
    level.run(register_queues(level.namespace, ["q", "q.high", "q.low", "other.high"]))
    return level


def sweep(bench, queues="[q]", lease_s=LONG_S):
    """Runs passes until one moves nothing, and returns the registered queues."""
    config = parse(f"django: mysite.settings\nqueues: {queues}", source="chronos.yaml", base=Path("/srv/app"))
    work = UnlistedLevels(bench.namespace, lambda: config.model_copy(update={"recover_min_idle": lease_s}))
    while (result := bench.runner.drive(work.run_once())).next_in_s == 0:
        pass
    assert result.errors == {}
    return {name.decode() for name in bench.redis.smembers(bench.namespace.queues)}


def test_empty_levels_are_unregistered_with_their_pauses(bench, level):
    bench.run(limits.pause(bench.namespace, "q.high"))
    assert sweep(bench, "[q, q.low]") == {"q", "q.low", "other.high"}
    assert not bench.redis.exists(bench.namespace.paused)


def test_tasks_keep_their_order_state_time_and_fields(bench, level):
    pending = [f"t{number}" for number in range(45)]
    level.add(*pending)
    for score, state in enumerate(SET_STATES, 1_800_000_000):
        level.add(state.label)
        level.redis.xdel(level.queue.stream, level.redis.xrevrange(level.queue.stream, count=1)[0][0])
        level.redis.zadd(level.queue.set_of(state), {state.label: score + 0.25})
        level.redis.hset(level.queue.task(state.label), mapping={"state": int(state), "step:pay": b'"\xff"'})
    before = level.look()

    assert sweep(bench) == {"q", "other.high"}

    after = bench.look()
    after.check()
    assert (after.waiting, after.sets) == (pending, before.sets)
    for state in SET_STATES:
        assert after.hashes[state.label] | {"msg": ""} == before.hashes[state.label] | {"msg": ""}
        assert bench.stored(state.label) == bench.message(state.label)
    left = level.look()
    assert (left.hashes, left.waiting, any(left.sets.values())) == ({}, [], False)


def test_an_active_task_is_moved_only_after_its_lease_has_expired(bench, level):
    level.take("a")
    assert "q.high" in sweep(bench)
    assert level.look().active == {"a": "c1"}

    assert "q.high" not in sweep(bench, lease_s=-1)
    bench.look().check()
    assert (bench.look().waiting, level.look().owned) == (["a"], {})


@pytest.mark.parametrize("obstacle", ["a daemon serves it", "chronos-go serves it", "only it is paused"])
def test_a_level_keeps_its_tasks(bench, level, obstacle):
    level.add("a")
    if obstacle == "a daemon serves it":
        bench.redis.zadd(bench.namespace.daemons, {"q.high served": bench.run(server.time()) + LONG_S})
    elif obstacle == "chronos-go serves it":
        level.redis.xgroup_createconsumer(level.queue.stream, GROUP, GO_SERVER)
    else:
        bench.run(limits.pause(bench.namespace, "q.high"))
    assert "q.high" in sweep(bench)
    assert (level.look().waiting, bench.look().waiting) == (["a"], [])


def test_a_task_does_not_replace_another_with_its_id(bench, level):
    bench.add("a", kind="first")
    level.add("a", "b")
    assert "q.high" in sweep(bench)
    assert (bench.look().waiting, level.look().waiting) == (["a", "b"], ["a"])
    assert bench.stored("a").kind == "first"


def test_an_interrupted_move_does_not_repeat_a_task_that_has_since_succeeded(bench, level):
    level.add("a")
    (at,) = bench.runner.drive(first_locations(level.queue))
    assert bench.run(store_moved(level.queue, bench.queue, at, {"msg": level.hash("a")["msg"].encode()}))
    bench.group()
    bench.done(*bench.fetch())
    assert "q.high" not in sweep(bench)
    assert (bench.look().hashes, level.look().hashes) == ({}, {})


def test_an_undecodable_task_is_moved_and_an_entry_without_a_task_is_dropped(bench, level):
    level.redis.xadd(level.queue.stream, {"task_id": "gone"})
    level.redis.hset(level.queue.task("a"), mapping={"msg": "{", "state": int(State.ARCHIVED)})
    level.redis.zadd(level.queue.archived, {"a": 5})
    assert "q.high" not in sweep(bench)
    bench.look().check()
    assert bench.look().hashes == {"a": {"msg": "{", "state": "5"}}


def test_a_level_with_a_stored_schedule_stays_registered(bench, level, client):
    client.schedule("hourly", "job", every="1h", queue="q.high")
    assert "q.high" in sweep(bench)


def test_tasks_move_between_the_nodes_of_a_cluster(cluster, namespace):
    names = (f"q{number}" for number in count())
    name = next(n for n in names if cluster.primary_of(f"{{{n}}}") != cluster.primary_of(f"{{{n}.low}}"))
    config = parse(f"django: mysite.settings\nqueues: [{name}]", source="chronos.yaml", base=Path("/srv/app"))
    with (
        Client(cluster.url, namespace=namespace, timeout=LONG_S) as client,
        Inspector(cluster.url, namespace=namespace, timeout=LONG_S) as inspector,
    ):
        ids = [client.enqueue("job", queue=f"{name}.low", delay=delay).id for delay in (0, 3600)]
        work = UnlistedLevels(client.core.namespace, lambda: config)
        for _ in ("move", "unregister"):
            assert client.core.drive(work.run_once()).errors == {}
        assert f"{name}.low" not in inspector.queue_names()
        assert [inspector.show_task(name, task_id).state for task_id in ids] == [
            State.PENDING,
            State.SCHEDULED,
        ]
