"""Replaced workers that still run long tasks hold up no other pool."""

from tests.support.apps.kinds import KINDS
from tests.support.daemons.pools import HEAVY, TWO_POOLS, wait_for
from tests.support.processes import gone
from tests.support.waiting import wait_until

LEAK = """
    kept = []

    def leak(task):
        kept.append(b"x" * (150 << 20))
"""


def hold(one, client, queue, count):
    for _ in range(count):
        wait_for(one, "start", client.enqueue("sync", {"until": "never"}, queue=queue))


def test_max_memory_still_applies_in_another_pool(daemon, client):
    config = {"handlers": {**KINDS, "leak": "handlers:leak"}, "pools": {"heavy": HEAVY | {"workers": 3}}}
    one = daemon(**TWO_POOLS, handlers=LEAK, config=config, recycle={"max_memory": "150MiB"}).start()
    hold(one, client, "ocr", 3)
    assert one.ask("scale", count=1, pool="heavy")["ok"]
    pid = wait_for(one, "end", client.enqueue("sync", {})).pid
    client.enqueue("leak", {})
    wait_until(lambda: gone(pid))


def test_a_worker_number_that_moves_to_another_pool_has_all_its_task_slots(daemon, client):
    one = daemon(**TWO_POOLS, preload=True, recycle={"max_tasks": 1}).start()
    hold(one, client, "ocr", 2)
    hold(one, client, "default", 1)
    assert one.ask("scale", count=1, pool="heavy")["ok"]
    assert one.ask("scale", count=2, pool="default")["ok"]
    for _ in range(3):
        wait_for(one, "end", client.enqueue("sync", {}))
