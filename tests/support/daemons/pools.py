"""A configuration with two pools, and ways to see which pool does what."""

from __future__ import annotations

from itertools import pairwise

from tests.support.waiting import wait_until

HEAVY = {"queues": ["ocr"], "workers": 2, "concurrency": 1}
TWO_POOLS = {"queues": ["default", "mail", "ocr"], "pools": {"heavy": HEAVY}}


def sizes(daemon):
    """How many workers each pool should have."""
    return {name: pool["target"] for name, pool in daemon.ask("status")["pools"].items()}


def pools_by_pid(daemon):
    return {worker["pid"]: worker["pool"] for worker in daemon.ask("status")["workers"]}


def wait_for(daemon, what, task):
    """The first entry of that kind that a task writes into the ledger."""
    return wait_until(lambda: [entry for entry in daemon.ledger.entries(what) if entry.id == task.id])[0]


def pool_serving(daemon, client, queue):
    """The pool whose worker runs a new task of this queue."""
    ended = wait_for(daemon, "end", client.enqueue("sync", {}, queue=queue))
    return pools_by_pid(daemon)[ended.pid]


def wait_for_autoscaler(daemon, passes=10):
    """Waits for more passes of the autoscaler than a growth takes."""
    ages = [0.0]

    def has_passed():
        ages.append(daemon.ask("status")["loops"]["autoscaler"])
        return sum(later < earlier for earlier, later in pairwise(ages)) >= passes

    wait_until(has_passed, what=f"{passes} passes of the autoscaler")
