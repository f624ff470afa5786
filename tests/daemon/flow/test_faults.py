"""Limits and order of keys hold on two daemons while workers are killed, and after a failover.

``--limit-seconds 30`` runs the long form.
"""

import contextlib
import os
import random
import signal
import time
from collections import Counter, defaultdict
from dataclasses import dataclass
from itertools import count

from chronosd import Client
from tests.support.queues.queue_view import QueueView
from tests.support.servers.plain_client import connect
from tests.support.servers.replication import cut_off_replicas, replicated
from tests.support.waiting import LONG_S, wait_until

HANDLERS = """
import asyncio, contextlib, random, time
from tests.support.apps.ledger import Ledger

ledger = Ledger.of_environment()

@contextlib.contextmanager
def attempt(task):
    ledger.write("start", task.id, task.attempt)
    try:
        yield
        if task.args["fails"] and task.attempt == 1:
            raise RuntimeError("told to")
        ledger.write("end", task.id, task.attempt)
    finally:
        ledger.write("left", task.id, task.attempt)

async def work(task):
    with attempt(task):
        await asyncio.sleep(random.uniform(0.005, 0.04))
        if task.args["sleeps"]:
            await task.sleep("nap", "20ms")

def work_sync(task):
    with attempt(task):
        time.sleep(random.uniform(0.005, 0.04))
"""
QUEUES = {
    "ordered": {"per_key": {"ordered": True}},
    "limited": {"per_key": {"max_in_flight": 2}},
    "kinds": {"per_kind": {"work": {"max_in_flight": 3}, "work_sync": {"max_in_flight": 3}}},
    "free": {},
}
LIMITS = {"ordered": 1, "limited": 2, "kinds": 3}
KILLS_A_SECOND = 3
BACKLOG = 40
OUTAGE_S = 1.2
"""Longer than a worker starts tasks without having heard from its server."""


@dataclass
class Attempt:
    """Of the task ``QUEUE:KEY:NUMBER``. Instants are monotonic nanoseconds."""

    id: str
    pid: int
    began: int
    left: int = 0
    succeeded: bool = False

    @property
    def line(self):
        return tuple(self.id.split(":")[:2])

    @property
    def number(self):
        return int(self.id.split(":")[2])


class Scene:
    """Feeds the queues and kills workers."""

    def __init__(self, daemons, views):
        self.daemons, self.views = daemons, views
        self.enqueued = set()
        self.killed_at = {}
        self._numbers = count()

    def top_up(self, client):
        tasks = [
            self._task(queue) for queue, view in self.views.items() for _ in range(BACKLOG - view.entries())
        ]
        self.enqueued |= {task.id for task in client.enqueue_many(tasks)}

    def _task(self, queue):
        kind, number = random.choice(["work", "work_sync"]), next(self._numbers)
        key = kind if queue == "kinds" else f"key{random.randrange(3)}"
        options = {"queue": queue, "task_id": f"{queue}:{key}:{number}", "max_retry": 1000}
        if queue != "kinds":
            options["key"] = key
        if queue != "ordered":
            options["priority"] = random.choice([-5, 0, 5])
        return kind, {"fails": random.random() < 0.1, "sleeps": random.random() < 0.1}, options

    def kill_workers(self, client, seconds):
        """Only workers that have started a task, however slow the machine is."""

        def working():
            self.top_up(client)
            started = {entry.pid for one in self.daemons for entry in one.ledger.entries("start")[-20:]}
            return list(started - set(self.killed_at))

        due_at = time.monotonic()
        for _ in range(round(seconds * KILLS_A_SECOND)):
            due_at += 1 / KILLS_A_SECOND
            time.sleep(max(due_at - time.monotonic(), 0))
            pid = random.choice(wait_until(working, what="a worker that has started a task"))
            self.killed_at[pid] = time.monotonic_ns()
            os.kill(pid, signal.SIGKILL)

    def attempts(self):
        """In the order of their starts. An attempt that was killed lasted at least until the signal."""
        found, latest = [], {}
        for entry in (entry for one in self.daemons for entry in one.ledger.entries()):
            run = entry.id, entry.pid, entry.attempt
            if entry.what == "start":
                latest[run] = Attempt(entry.id, entry.pid, entry.at_ns, self.killed_at.get(entry.pid, 0))
                found.append(latest[run])
            elif entry.what == "left":
                latest[run].left = entry.at_ns
            else:
                latest[run].succeeded = True
        return sorted(found, key=lambda attempt: attempt.began)


def by_line(attempts, queues):
    lines = defaultdict(list)
    for attempt in attempts:
        if attempt.line[0] in queues:
            lines[attempt.line].append(attempt)
    return lines.items()


def assert_limits_and_order(attempts):
    for (queue, _), of_key in by_line(attempts, LIMITS):
        running = []
        for attempt in of_key:
            running = [*(other for other in running if other.left > attempt.began), attempt]
            assert len(running) <= LIMITS[queue], running
    for _, of_key in by_line(attempts, ["ordered"]):
        numbers = [attempt.number for attempt in of_key]
        assert numbers == sorted(numbers)


def assert_none_started_before_its_predecessor_succeeded(attempts, enqueued):
    for (queue, key), of_key in by_line(attempts, ["ordered"]):
        to_do = sorted(int(one.split(":")[2]) for one in enqueued if one.startswith(f"{queue}:{key}:"))
        for attempt in of_key:
            assert not to_do or attempt.number <= to_do[0], attempt
            if attempt.succeeded and attempt.number in to_do:
                to_do.remove(attempt.number)


def test_limits_and_order_hold_and_nothing_is_lost(daemon, tmp_path, namespace, limit_s):
    """The failover loses the newest deliveries and ends. So tasks that had started before it may run again,
    beside and after others of their key; all other tasks keep to limits and order."""
    with replicated(tmp_path) as (primary, replica), contextlib.ExitStack() as stack:
        address = tmp_path / "primary.sock"  # as the address of a managed server, which follows a failover
        address.symlink_to(primary.url.removeprefix("unix://"))
        url = f"unix://{address}"
        config = {
            "workers": 2,
            "queues": QUEUES,
            "handlers": {kind: f"handlers:{kind}" for kind in ("work", "work_sync")},
            "max_crashes": 1000,
            "heartbeat_interval": "500ms",  # a task whose end was lost is requeued after two
            "retry": {"base": "10ms", "cap": "50ms"},
            "log": {"format": "json"},
        }
        daemons = [
            daemon(redis_url=url, handlers=HANDLERS, config=config).start(wait=False) for _ in range(2)
        ]
        for one in daemons:
            one.wait_notified("READY=1")
        redis = stack.enter_context(connect(url))
        scene = Scene(daemons, {name: QueueView(redis, namespace, name) for name in QUEUES})

        with Client(url, namespace=namespace, timeout=LONG_S, confirm={"replicas": 1}) as client:
            scene.kill_workers(client, limit_s / 2)
            time.sleep(1 / KILLS_A_SECOND)  # a lost settlement would be repeated only after a whole lease
            scene.top_up(client)
        cut_off_replicas(primary.url)
        time.sleep(0.1)
        primary.kill()
        redis.connection_pool.disconnect()
        time.sleep(OUTAGE_S)
        promoted_at = time.monotonic_ns()
        with connect(replica.url) as promoted:
            promoted.execute_command("REPLICAOF", "NO", "ONE")
        address.unlink()
        address.symlink_to(replica.url.removeprefix("unix://"))
        with Client(url, namespace=namespace, timeout=LONG_S) as client:
            scene.kill_workers(client, limit_s / 2)

        for name, view in scene.views.items():
            view.wait_finished(what=name)
        index = [scene.views["free"].keys.flow]  # that of a queue with limits holds the limits
        for keys in (view.keys for view in scene.views.values()):
            index += [keys.waiting, keys.keys, keys.slots, keys.throttled]
        wait_until(lambda: not redis.exists(*index), what="no index")
        assert not any(view.bodies() for view in scene.views.values())
        for one in daemons:
            one.send(signal.SIGTERM)
        assert [one.wait() for one in daemons] == [0, 0]

    attempts = scene.attempts()
    assert {attempt.id for attempt in attempts if attempt.succeeded} == scene.enqueued
    before = [attempt for attempt in attempts if attempt.began < promoted_at]
    started_before = {attempt.id for attempt in before}
    assert_limits_and_order(before)
    assert_limits_and_order([attempt for attempt in attempts if attempt.id not in started_before])
    assert_none_started_before_its_predecessor_succeeded(attempts, scene.enqueued)
    twice = sum(times > 1 for times in Counter(one.id for one in attempts if one.succeeded).values())
    killed = sum(attempt.left == scene.killed_at.get(attempt.pid) for attempt in attempts)
    print(
        f"{len(scene.enqueued)} tasks, {len(attempts)} attempts, {len(scene.killed_at)} kills that ended"
        f" {killed} attempts, {twice} tasks succeeded twice"
    )
