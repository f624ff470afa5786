"""Limits and pauses of single keys with real daemons."""

import pytest

from chronosd import Client
from chronosd.broker.keys import Namespace
from tests.support.waiting import LONG_S, wait_until

HANDLERS = """
import time
from chronosd import RetryIn
from tests.support.apps.ledger import Ledger

ledger = Ledger.of_environment()

async def call_async(task):
    with ledger.run(task.id):
        if task.attempt == 1:
            await task.client.pause_key(task.queue, task.key, task.args)
            raise RetryIn(0, charge=False)

def call_sync(task):
    with ledger.run(task.id):
        if task.attempt == 1:
            task.client.pause_key(task.queue, task.key, task.args)
            raise RetryIn(0, charge=False)

def other(task):
    with ledger.run(task.id):
        pass
"""
KINDS = {name: f"handlers:{name}" for name in ("call_async", "call_sync", "other")}


@pytest.mark.parametrize("is_cluster", [False, True], ids=["server", "cluster"])
def test_a_handler_pauses_its_key_after_a_429(daemon, request, redis_url, namespace, is_cluster):
    url = request.getfixturevalue("cluster").url if is_cluster else redis_url
    queues = {"mail": {"per_key": {"ordered": True}}}
    one = daemon(redis_url=url, handlers=HANDLERS, config={"handlers": KINDS}, queues=queues).start()
    with Client(url, namespace=namespace, timeout=LONG_S) as client:

        def enqueue(kind, key, pause=""):
            return client.enqueue(kind, pause, queue="mail", key=key).id

        held = [enqueue("call_async", "a", "1h"), enqueue("call_sync", "b", "1h")]
        behind = [enqueue("other", key) for key in "ab"]
        wait_until(lambda: one.ledger.starts().keys() >= set(held), what="both pauses")
        brief = enqueue("call_sync", "c", "300ms")
        wait_until(lambda: one.ledger.ends()[brief], what="a pause ends by itself")
        first, second = (entry.at_ns for entry in one.ledger.entries("start") if entry.id == brief)
        assert second - first >= 0.3e9
        assert one.stop() == 0
        assert one.run_command("run", "--burst").returncode == 0
        assert [one.ledger.starts()[task_id] for task_id in (*held, *behind)] == [1, 1, 0, 0]
        assert all(client.resume_key("mail", key) for key in "ab")
    assert one.run_command("run", "--burst").returncode == 0
    assert one.ledger.ends().keys() == {*held, *behind, brief}
    assert not one.maintenance_errors()


def test_a_pause_in_a_plain_queue_outlives_a_reload_and_leaves_nothing(daemon, client, redis, namespace):
    client.pause_key("default", "a")
    paused = [client.enqueue("count", key="a").id for _ in range(3)]
    one = daemon(workers=2).start()
    for _ in range(2):
        other = client.enqueue("count", key="b").id
        wait_until(lambda other=other: one.ledger.ends()[other], what="another key's task")
        assert one.ledger.starts().keys().isdisjoint(paused)
        assert one.run_command("reload", "--wait").returncode == 0
    assert one.run_command("queue", "resume", "default", "--key", "a").returncode == 0
    wait_until(lambda: one.ledger.ends().keys() >= set(paused), what="the resumed tasks")
    client.pause_key("default", "a", "100ms")
    keys = Namespace(namespace).queue("default")
    wait_until(lambda: not redis.exists(keys.flow, keys.throttled, keys.paused_keys), what="no key is left")
    assert not one.log_records("index was incomplete, rebuilt from the stream")


@pytest.mark.parametrize("strict", [False, True])
def test_an_idle_worker_with_one_slot_learns_of_a_paused_key_in_its_lightest_queue(
    daemon, client, redis, strict
):
    def watching() -> set[str]:
        """A worker that knows of limits waits with a read that claims nothing."""
        return {one["id"] for one in redis.client_list() if one["cmd"] == "xread"}

    others, queues = watching(), {"heavy": 9, "default": 1}
    running = daemon(workers=2, concurrency=1, queues=queues, strict_priority=strict).start()
    client.enqueue("count", {"sleep": 600}, task_id="long", queue="heavy")  # keeps that queue awake
    wait_until(lambda: running.ledger.starts() and "default" in running.ask("status")["tracking"]["asleep"])
    client.pause_key("default", "k")
    wait_until(lambda: watching() - others)
    client.enqueue("count", {}, task_id="held", key="k")
    client.enqueue("count", {}, task_id="free", key="other")
    wait_until(lambda: running.ledger.ends()["free"])
    assert "held" not in running.ledger.starts()
    client.cancel("long", "heavy")
