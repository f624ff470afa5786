"""Chains and groups in a running daemon whose workers are killed."""

import os
import random
import signal
import time
from collections import defaultdict

import pytest
import redis as redis_py

from chronosd import Client
from chronosd.task import State
from tests.support.daemons.daemon import MakeDaemon
from tests.support.queues.five_steps import HANDLERS, KINDS, PARTS, five_steps
from tests.support.queues.queue_view import QueueView
from tests.support.waiting import LONG_S

CHAINS = int(os.environ.get("CHRONOSD_TEST_CHAINS", "150"))
"""1,112 are the 10,000 tasks of a full run."""

KILL_EVERY_S = 0.5 if CHAINS > 1000 else 0.15

TASKS = 9  # of one chain: two links, four members and their callback, two links


@pytest.mark.timeout(400 + CHAINS / 10)
def test_every_chain_ends_once_though_workers_are_killed_all_the_time(
    daemon: MakeDaemon, client: Client, queue: QueueView, redis: redis_py.Redis, namespace: str
) -> None:
    """Chains with a group of four in the middle: all end, with the right results in the right order, and no
    task begins a second time but for the death of the worker that had it."""
    members = QueueView(redis, namespace, "members")
    one = daemon(
        handlers=HANDLERS,
        config={
            "handlers": KINDS,
            "queues": {"default": 1, "members": 1},
        },
        workers=3,
        concurrency=4,
        max_crashes=20,
        retry={"base": "100ms", "cap": "500ms"},
        log={"level": "info", "format": "json"},
    ).start()
    began_at = time.monotonic()
    ids = [client.enqueue_chain(five_steps(number)).id for number in range(CHAINS)]
    killed: set[int] = set()
    kill_at = began_at
    # between two looks the last member may end, and its callback arrive in the first queue
    while any(view.unfinished() for view in (queue, members, queue)):
        assert time.monotonic() - began_at < LONG_S, one.log_tail()
        # only one of three: workers that never live long enough to finish anything are started ever later
        if time.monotonic() >= kill_at and len(pids := one.worker_pids()) == 3:
            pid = random.choice(pids)
            killed.add(pid)
            os.kill(pid, signal.SIGKILL)
            kill_at = time.monotonic() + KILL_EVERY_S
        assert len(killed) < 200, one.log_tail()
        time.sleep(0.01)
    took_s = time.monotonic() - began_at

    ends = one.ledger.ends()
    expected = {f"{chain}:{part}" for chain in ids for part in PARTS}
    assert set(ends) == expected
    assert killed
    values = {entry.id: int(entry.note) for entry in one.ledger.entries("value")}
    assert values == {f"{chain}:4": number * 100 + 3 for number, chain in enumerate(ids)}
    starts: dict[str, list[int]] = defaultdict(list)
    for entry in one.ledger.entries("start"):
        starts[entry.id].append(entry.pid)
    for task_id, owners in starts.items():
        assert set(owners[:-1]) <= killed, f"{task_id} began again although its worker lived: {owners}"
    repeats = sum(len(owners) - 1 for owners in starts.values())
    print(f"{CHAINS * TASKS} tasks in {took_s:.1f} s, {len(killed)} kills, {repeats} repeated starts")
    for view in (queue, members):
        assert view.size(State.ARCHIVED) == 0
        assert view.bodies() == set()
    assert not list(redis.scan_iter(match=f"{namespace}:*group*", count=10_000))
    assert one.stop() == 0
