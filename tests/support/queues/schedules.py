"""Builds and fires schedules for tests, and reads their state in Redis."""

import json
import time
from collections.abc import Sequence
from typing import Any, Literal

from chronosd import Client
from chronosd.broker import server
from chronosd.broker.commands import in_parts, redis_command
from chronosd.broker.tasks.schedule import (
    Fired,
    LeasedSchedules,
    Schedule,
    fire,
    lease_schedules,
)
from chronosd.config.cron import parse
from chronosd.supervisor.maintenance.loop import PassResult
from chronosd.supervisor.maintenance.scheduler import Scheduler
from tests.support.daemons.daemon import Daemon
from tests.support.queues.bench import Bench
from tests.support.waiting import wait_until

KIND = "mail:send"


def make(
    spec: str = "@every 1s",
    *,
    name: str = "tick",
    queue: str = "q",
    payload: bytes = b"{}",
    misfire: Literal["skip", "fire_once"] = "skip",
) -> Schedule:
    return Schedule(name, KIND, queue, parse(spec), payload, misfire)


def server_now(bench: Bench) -> int:
    return int(bench.redis.time()[0])  # type: ignore[index] # synchronous


def keys(bench: Bench, schedule: Schedule) -> Any:
    return bench.namespace.schedule(schedule.id, "")


def last(bench: Bench, schedule: Schedule) -> int | None:
    value: Any = bench.redis.get(keys(bench, schedule).last)
    return None if value is None else int(value)


def shoot(
    bench: Bench, schedule: Schedule, occurrence: int, known: int = 0, *, passing: bool = False
) -> Fired:
    return bench.run(fire(bench.namespace, schedule, occurrence, known, passing=passing))


def entry(bench: Bench, schedule: Schedule) -> dict[str, Any]:
    raw: Any = bench.redis.hget(bench.namespace.schedules(""), schedule.id)
    return {} if raw is None else dict(json.loads(raw))


def look(
    bench: Bench, schedule: Schedule, known: int | None = None, owner: str = "a", *, refresh: bool = True
) -> LeasedSchedules:
    return bench.run(
        lease_schedules(bench.namespace, owner, [(schedule, known)], by="host:/etc/c.yaml", refresh=refresh)
    )


def scheduler(
    bench: Bench, *schedules: Schedule, owner: str = "a", by: str = "file", clock: Any = time.monotonic
) -> Scheduler:
    return Scheduler(bench.namespace, owner, by, schedules, clock=clock)


def once(bench: Bench, scheduler: Scheduler) -> PassResult:
    return bench.runner.drive(scheduler.run_once())


def fired(bench: Bench) -> list[int]:
    return [int(task_id.rpartition(":")[2]) for task_id in bench.look().waiting]


def fire_all_and_kill(client: Client, names: Sequence[str], survivor: Daemon, victim: Daemon) -> int:
    """Makes stored schedules of the kind ``count`` due at once, and kills a daemon while both fire them.

    Asserts that each has run once, and returns how many were still due at the kill.
    """
    runner, due = client.core.dispatcher.runner, client.core.namespace.queue("default").due
    victim.ask("quiet")  # it must not run tasks, which would run again after the kill
    at = int(runner.run(server.time())) + 1
    for part in in_parts(names):
        runner.run(redis_command("ZADD", due, *(word for name in part for word in (at, name))))

    def left() -> int:
        return int(runner.run(redis_command("ZCOUNT", due, "-inf", at)))

    wait_until(lambda: left() <= len(names) * 0.7, timeout_s=300, what="the first schedules to fire")
    victim.kill()
    left_at_kill = left()
    wait_until(lambda: not left(), timeout_s=300, what="all schedules to fire")
    stream = client.core.namespace.queue("default").stream
    wait_until(
        lambda: not runner.run(redis_command("XLEN", stream)), timeout_s=300, what="their tasks to end"
    )
    starts = survivor.ledger.starts() + victim.ledger.starts()
    assert starts == dict.fromkeys((f"{name}#stored:{at}" for name in names), 1)
    return left_at_kill
