"""A configuration with two pools, and ways to see which pool does what."""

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
    """Waits until a task has written a ledger entry of the type ``what``, and returns the first."""
    return wait_until(lambda: [entry for entry in daemon.ledger.entries(what) if entry.id == task.id])[0]


def pool_serving(daemon, client, queue):
    """Runs a new task in a queue, and returns the name of the pool whose worker has run it."""
    ended = wait_for(daemon, "end", client.enqueue("sync", {}, queue=queue))
    return pools_by_pid(daemon)[ended.pid]


def wait_for_autoscaler(daemon, passes=10):
    """Waits for more passes of the autoscaler than it needs to add a worker."""
    ages = [0.0]

    def has_passed():
        ages.append(daemon.ask("status")["loops"]["autoscaler"])
        return sum(later < earlier for earlier, later in pairwise(ages)) >= passes

    wait_until(has_passed, what=f"{passes} passes of the autoscaler")
