"""Steps, sleeps, groups and the outbox together, on two hosts that freeze in turn and lose workers."""

import os
import random
import signal
import sqlite3
import time
from collections import defaultdict
from contextlib import closing, suppress
from uuid import uuid4

import pytest

from chronosd import Client, Inspector
from chronosd.client.outbox.table import DDL
from chronosd.contrib.outbox import Outbox
from tests.support.daemons.daemon import Daemon
from tests.support.faults.chaos_shop import HOLD, KINDS, PARCELS, PATIENT, SLEEP_S
from tests.support.processes import paused
from tests.support.queues.queue_view import QueueView
from tests.support.waiting import LONG_S, wait_until

CONFIG = {
    "workers": 2,
    "concurrency": 6,
    "handlers": {kind: f"tests.support.faults.chaos_shop:{kind}" for kind in KINDS},
    "outbox": {"connect": "tests.support.faults.chaos_shop:connect", "every": "100ms"},
    "retry": {"base": "50ms", "cap": "300ms"},
    "max_crashes": 100,
    "recover_min_idle": "2s",
    "heartbeat_interval": "300ms",
    "recover_interval": "200ms",
}


class Shop:
    """Takes orders. Some are rolled back, some are left to the relay, and some are sent beside it."""

    def __init__(self, database, client):
        database.execute(DDL["sqlite"])
        self._database = database
        self._outbox = Outbox(client)
        self.committed = set()

    def take_orders(self, count):
        for _ in range(count):
            name = f"order-{uuid4().hex}"
            task = self._outbox.add(self._database.cursor(), "order", name, **PATIENT)
            # the relay leaves young rows to their senders
            self._database.execute("UPDATE chronosd_outbox SET created_at = ?", (time.time() - 11,))
            if random.random() < 0.2:
                self._database.rollback()
                continue
            self._database.commit()
            self.committed.add(name)
            if random.random() < 0.5:
                self._outbox.send([task])

    def is_relayed(self):
        return not self._database.execute("SELECT 1 FROM chronosd_outbox").fetchall()


def freeze_within_steps(host, shop, queue):
    """The other host takes over and finishes everything; then this one resumes in the middle of its steps."""
    held = len(host.ledger.entries("held"))
    (host.directory / HOLD).touch()

    def is_held():
        if queue.unfinished() < 50:
            shop.take_orders(5)
        return len(host.ledger.entries("held")) >= held + 4

    wait_until(is_held, what="steps on the host")
    with paused(host.pid, *host.worker_pids()):
        (host.directory / HOLD).unlink()
        queue.wait_finished()


def kill_a_worker(host):
    pid = random.choice(wait_until(host.worker_pids))
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
    wait_until(lambda: pid not in host.worker_pids())


def check_ledger(entries, committed):
    began_at, stored_at, receipts, effects = {}, {}, {}, defaultdict(dict)
    for entry in sorted(entries, key=lambda entry: entry.at_ns):
        attempt, step, receipt = entry.note.split(maxsplit=2)
        key = entry.id, step
        if entry.what == "begin":
            began_at[attempt] = entry.at_ns
        elif entry.what == "effect":
            assert began_at[attempt] < stored_at.get(key, entry.at_ns), f"{key} was stored, and repeated"
            effects[key][receipt] = entry.at_ns
        elif entry.what == "got":
            stored_at.setdefault(key, entry.at_ns)
            assert receipts.setdefault(key, receipt) == receipt, f"two runs went on after {key}"

    def seconds_between(name, *steps):
        first, second = (effects[name, step][receipts[name, step]] for step in steps)
        return (second - first) / 1e9

    assert {name for name, step in effects if step == "reserve"} == committed
    for order in committed:
        assert seconds_between(order, "charge", "dispatch") >= SLEEP_S * 0.9
        for shipment in effects[order, "dispatch"]:  # more than one if the step was interrupted
            parcels = [f"{shipment}/{n}" for n in range(PARCELS)]
            assert receipts[shipment, "results"].split(",") == [receipts[one, "ship"] for one in parcels]
            assert (shipment, "mail") in receipts
            for one in parcels:
                assert (one, "label") in receipts
                assert seconds_between(one, "pack", "ship") >= SLEEP_S * 0.9
    assert any(len(calls) > 1 for calls in effects.values()), "no step was interrupted"


@pytest.mark.slow
def test_each_committed_order_is_fulfilled_and_only_interrupted_steps_repeat(
    tmp_path, redis_url: str, namespace: str, client: Client, queue: QueueView, chaos_seconds: float
):
    with (
        Daemon(tmp_path / "a", redis_url=redis_url, namespace=namespace, config=CONFIG) as first,
        Daemon(tmp_path / "b", redis_url=redis_url, namespace=namespace, config=CONFIG) as second,
        closing(sqlite3.connect(tmp_path / "shop.db", timeout=60)) as database,
        Inspector(redis_url, namespace=namespace, timeout=LONG_S) as inspector,
    ):
        shop, hosts = Shop(database, client), [first.start(), second.start()]
        over_at = time.monotonic() + chaos_seconds / 2
        while time.monotonic() < over_at:
            shop.take_orders(20)
            time.sleep(random.uniform(0, 4 * SLEEP_S))  # so that the faults hit every stage of an order
            kill_a_worker(hosts[1])
            freeze_within_steps(hosts[0], shop, queue)
            hosts.reverse()
        wait_until(shop.is_relayed)
        queue.wait_finished()
        assert inspector.queue_stats("default").archived == 0
        assert [first.stop(), second.stop()] == [0, 0]
        check_ledger(first.ledger.entries() + second.ledger.entries(), shop.committed)
        assert queue.bodies() == set()
