"""A worker in a program's process, on the same queues as a daemon."""

import json
import subprocess
import time
from collections.abc import Callable
from typing import Any

import pytest

from chronosd import Client, Inspector
from tests.daemon.in_process.conftest import StartProgram, output_of
from tests.support.daemons.daemon import Daemon
from tests.support.waiting import wait_until

MakeDaemon = Callable[..., Daemon]

HOST = """
import asyncio, json, os, sys, time
from chronosd import Worker

async def main():
    async with Worker.from_config(**json.loads(sys.argv[1])):
        print("ready", flush=True)
        while not os.path.exists("stop"):
            await asyncio.sleep(0.05)

asyncio.run(main())
"""
HANDLERS = """
import os, time
from tests.support.apps.jobs import ledger

async def hold_loop(task):
    with ledger.run(task.id, task.attempt):
        while not os.path.exists("released"):
            time.sleep(0.02)

def compute(task):
    with ledger.run(task.id, task.attempt):
        while not os.path.exists("released"):
            time.sleep(0.05)
        until = time.monotonic() + task.args["seconds"]
        while time.monotonic() < until:
            pass
"""


def leases(seconds: float) -> dict[str, float]:
    return {"recover_min_idle": seconds, "heartbeat_interval": seconds / 10, "recover_interval": 0.1}


def start_host(program: StartProgram, daemon: Daemon, **keys: Any) -> subprocess.Popen[str]:
    """A program with a worker for the daemon's file."""
    host = program(HOST, json.dumps(keys), env=daemon.environment, cwd=daemon.directory)
    assert host.stdout.readline() == "ready\n", host.stderr.read()
    return host


def stop_host(host: subprocess.Popen[str], daemon: Daemon) -> None:
    (daemon.directory / "stop").touch()
    output_of(host)


def test_a_handler_that_blocks_its_loop_for_three_leases_starts_once(
    program: StartProgram, daemon: MakeDaemon, client: Client, inspector: Inspector
) -> None:
    lease_s = 3.0
    other = daemon(handlers=HANDLERS, config={"handlers": {"hold": "handlers:hold_loop"}}, **leases(lease_s))
    host = start_host(program, other)
    client.enqueue("hold", {})
    wait_until(other.ledger.starts)
    other.start()
    time.sleep(3 * lease_s)  # the fault, not a wait for an effect
    (other.directory / "released").touch()
    wait_until(other.ledger.ends)
    stop_host(host, other)
    assert [entry.pid for entry in other.ledger.entries("start")] == [host.pid]
    assert inspector.queue_stats("default").active == 0


@pytest.mark.slow
def test_64_computing_threads_repeat_no_task(
    program: StartProgram, daemon: MakeDaemon, client: Client
) -> None:
    other = daemon(handlers=HANDLERS, config={"handlers": {"compute": "handlers:compute"}}, concurrency=2)
    tasks = client.enqueue_many(("compute", {"seconds": 3 if i < 64 else 0.2}) for i in range(100))
    host = start_host(program, other, concurrency=64)
    wait_until(lambda: len(other.ledger.starts()) == 64)
    other.start()
    (other.directory / "released").touch()  # now all compute at once
    wait_until(lambda: len(other.ledger.ends()) == len(tasks))
    stop_host(host, other)
    assert other.ledger.starts() == {task.id: 1 for task in tasks}


def test_the_daemon_recovers_the_tasks_of_a_killed_host(
    program: StartProgram, daemon: MakeDaemon, client: Client
) -> None:
    other = daemon(**leases(1.0), retry={"base": "10ms", "cap": "10ms"})
    host = start_host(program, other)
    tasks = [client.enqueue(kind, {"until": "released"}) for kind in ("count", "sync")]
    wait_until(lambda: len(other.ledger.starts()) == 2)
    other.start()
    host.kill()
    host.wait()
    (other.directory / "released").touch()
    wait_until(lambda: other.ledger.ends() == {task.id: 1 for task in tasks})
    assert host.pid not in {entry.pid for entry in other.ledger.entries("end")}


def test_the_schedules_and_limits_of_the_daemon_are_untouched(
    program: StartProgram, daemon: MakeDaemon, inspector: Inspector
) -> None:
    """By a worker that replaces the file's schedules, and by one that has only keywords."""

    def stored() -> dict[str, Any]:
        return {schedule.name: schedule for schedule in inspector.schedules()}

    queues = {"default": {"per_key": {"max_in_flight": 2}}}
    other = daemon(queues=queues, schedules={"yearly": {"kind": "noop", "cron": "0 0 1 1 *"}}).start()
    wait_until(lambda: "yearly" in stored() and inspector.queue_keys("default").limits)
    limits = inspector.queue_keys("default").limits
    other.stop()  # it would store them again
    source = """
        import sys
        from chronosd import Worker, handler
        from tests.support.waiting import wait_until

        ticks = []
        tick = handler("tick", every="1s")(lambda: ticks.append(1))
        own = {"own": {"kind": "tick", "every": "1s"}}
        for worker in (Worker([tick], **KEYS), Worker.from_config(handlers=["__main__"], schedules=own)):
            with worker:
                ticks.clear()
                wait_until(lambda: ticks, timeout_s=30)
    """
    output_of(program(source, env=other.environment, cwd=other.directory))
    assert {"yearly", "own"} <= stored().keys()
    assert inspector.queue_keys("default").limits == limits
