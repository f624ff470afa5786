"""A handler whose task is gone stops if another host has finished it, and goes on if Redis has lost it."""

import time
from collections import Counter

from chronosd import Client
from tests.support.processes import paused
from tests.support.servers.plain_client import connect
from tests.support.waiting import LONG_S, wait_until

LEASE_S = 2
SOURCE = """
import asyncio, os, time
from tests.support.apps.ledger import Ledger

ledger = Ledger.of_environment()

def act(task, name):
    ledger.write("call", task.id, task.attempt, name)
    while name == "charge" and not os.path.exists("go"):
        time.sleep(0.01)

def notes_end(task, call_next):
    try:
        call_next(task)
    finally:
        ledger.write("left", task.id)

async def notes_async_end(task, call_next):
    try:
        await call_next(task)
    finally:
        ledger.write("left", task.id)

def in_step(task):
    for name in ("charge", "ship", "mail"):
        task.step(name, act, task, name)

async def in_async_step(task):
    for name in ("charge", "ship", "mail"):
        await asyncio.gather(task.step(name, asyncio.to_thread, act, task, name), return_exceptions=True)

def between_steps(task):
    task.step("first", int)
    act(task, "charge")
    for name in ("ship", "mail"):
        task.step(name, act, task, name)

def in_loop(task):
    ledger.write("loop", task.id)
    while os.environ.get("LOOPS"):
        task.cursor = 1
        time.sleep(0.01)
"""
KINDS = ("in_step", "in_async_step", "between_steps")
SETTINGS = {
    "handlers": SOURCE,
    "config": {"handlers": {kind: f"handlers:{kind}" for kind in (*KINDS, "in_loop")}},
    "middleware": ["handlers:notes_end", "handlers:notes_async_end"],
    "workers": 1,
    "recover_min_idle": LEASE_S,
    "heartbeat_interval": "200ms",
    "recover_interval": "200ms",
}


def calls(host):
    return Counter(entry.note for entry in host.ledger.entries("call"))


def test_a_frozen_host_calls_no_further_step_of_a_task_that_another_has_finished(daemon, client, queue):
    first, second = daemon(env={"LOOPS": "1"}, **SETTINGS).start(), daemon(**SETTINGS)
    for kind in (*KINDS, "in_loop"):
        client.enqueue(kind)
    wait_until(lambda: len(first.ledger.entries()) == 4)
    with paused(first.pid, *first.worker_pids()):
        for host in (first, second):
            (host.directory / "go").touch()
        second.start()
        queue.wait_finished()
    wait_until(lambda: len(first.ledger.entries("left")) == 4, what="the end of its handlers")
    assert [first.stop(), second.stop()] == [0, 0]
    assert calls(first) == {"charge": 3}
    assert calls(second) == {"charge": 3, "ship": 3, "mail": 3}


def test_the_steps_of_a_task_that_redis_has_lost_go_on(daemon, fresh_server, namespace):
    """No other worker can run it. Runs that are older than a lease have to ask the supervisor."""
    host = daemon(redis_url=fresh_server.url, **SETTINGS | {"recover_min_idle": 2 * LEASE_S}).start()
    with (
        Client(fresh_server.url, namespace=namespace, timeout=LONG_S) as client,
        connect(fresh_server.url) as redis,
    ):
        client.enqueue_many([(kind, {}) for kind in KINDS])
        wait_until(lambda: calls(host) == {"charge": 3})
        time.sleep(2 * LEASE_S)
        client.enqueue("in_step")
        wait_until(lambda: calls(host) == {"charge": 4})
        redis.flushall()
    (host.directory / "go").touch()
    wait_until(lambda: calls(host) == {"charge": 4, "ship": 4, "mail": 4})
    assert host.stop() == 0
