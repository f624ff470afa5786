"""With ``redis.confirm``, a step returns only once the replica has its result."""

from chronosd import Client
from tests.support.processes import paused
from tests.support.queues.queue_view import QueueView
from tests.support.servers.plain_client import connect
from tests.support.servers.replication import replicated
from tests.support.waiting import LONG_S, wait_until

SOURCE = """
from tests.support.apps.ledger import Ledger

ledger = Ledger.of_environment()

def in_thread(task):
    task.step("charge", ledger.write, "call", task.id)
    ledger.write("end", task.id)

async def in_loop(task):
    await task.step("charge", ledger.write, "call", task.id)
    ledger.write("end", task.id)

async def plain(task):
    return "done"
"""


def test_steps_wait_for_the_replica_and_other_tasks_do_not(daemon, tmp_path, namespace):
    with (
        replicated(tmp_path) as (primary, replica),
        Client(primary.url, namespace=namespace, timeout=LONG_S) as client,
        connect(primary.url) as redis,
    ):
        config = {
            "handlers": {kind: f"handlers:{kind}" for kind in ("in_thread", "in_loop", "plain")},
            "redis": {"url": primary.url, "confirm": {"replicas": 1}},
        }
        host = daemon(redis_url=primary.url, handlers=SOURCE, config=config, workers=1).start()
        queue = QueueView(redis, namespace)
        with paused(replica.pid):
            ids = [client.enqueue(kind).id for kind in ("in_thread", "in_thread", "in_loop")]
            wait_until(lambda: all(queue.field(one, "step:charge") for one in ids))
            assert client.result(client.enqueue("plain", retention="1h"), timeout=LONG_S) == "done"
            wait_until(lambda: "0 of 1 replicas have it" in str(host.log_records("redis failed")))
            assert host.ledger.ends() == {}
        wait_until(lambda: len(host.ledger.ends()) == 3)
        queue.wait_finished()
        assert len(host.ledger.entries("call")) == 3
        assert host.stop() == 0


def test_a_retry_does_not_get_the_result_that_an_earlier_attempt_left_unconfirmed(
    daemon, tmp_path, namespace
):
    with (
        replicated(tmp_path) as (primary, replica),
        Client(primary.url, namespace=namespace, timeout=LONG_S) as client,
    ):
        config = {
            "handlers": {"in_loop": {"import": "handlers:in_loop", "timeout": "1s"}},
            "redis": {"url": primary.url, "confirm": {"replicas": 1}},
            "retry": {"base": "10ms", "cap": "10ms"},
        }
        host = daemon(redis_url=primary.url, handlers=SOURCE, config=config).start()
        with paused(replica.pid):
            client.enqueue("in_loop")
            wait_until(lambda: len(host.log_records("task failed, will retry")) >= 2)
            assert host.ledger.ends() == {}
        wait_until(host.ledger.ends)
        assert len(host.ledger.entries("call")) == 1
        assert host.stop() == 0
