"""Good tasks among thousands of messages, hashes and stream entries that were changed at random."""

import json
from collections import Counter
from collections.abc import Callable

import pytest
import redis as redis_py

from chronosd import Client, Inspector
from chronosd.task import State
from tests.support.daemons.daemon import Daemon
from tests.support.faults.garbage import KINDS, Garbage
from tests.support.queues.queue_view import QueueView
from tests.support.waiting import LONG_S, wait_until

BATCH = 500
GOOD = 20
"""Good tasks in each batch."""

MISPLACED = ("nowhere", "several-places", "no-task", "acked-entry", "deleted-entry", "wrong-type")

HANDLERS = """
from typing import Any
from chronosd import Task
from tests.support.apps.ledger import Ledger

ledger = Ledger.of_environment()

async def good(task: Task[Any]) -> None:
    ledger.write("end", task.id)

async def echo(task: Task[Any]) -> Any:
    return task.args

def earlier(task: Task[Any]) -> Any:
    return [task.prev_result(), task.group_results()]

async def typed(task: Task[dict[str, int]]) -> int:
    return sum(task.args.values())

async def fails(task: Task[Any]) -> None:
    raise RuntimeError(f"with {task.args}")
"""


@pytest.mark.slow
def test_no_changed_message_costs_a_worker_or_a_good_task_anything(
    daemon: Callable[..., Daemon],
    client: Client,
    redis: redis_py.Redis,
    redis_url: str,
    queue: QueueView,
    namespace: str,
    mutated_messages: int,
) -> None:
    kinds = {name: f"handlers:{name}" for name in ("good", *KINDS[:-1])}
    settings = {
        "handlers": kinds,
        "workers": 2,
        "concurrency": 32,
        "retry": {"base": "1h", "cap": "2h"},
        "on_dead_letter": {"kind": "echo", "queue": "default"},
    }
    one = daemon(handlers=HANDLERS, config=settings).start()
    workers = one.worker_pids()
    garbage, keys = Garbage(queue.keys, seed=mutated_messages), queue.keys
    good: set[str] = set()
    for first in range(0, mutated_messages, BATCH):
        pipeline = redis.pipeline(transaction=False)
        for number in range(first, min(first + BATCH, mutated_messages)):
            task_id = f"m{number}"
            pipeline.hset(
                keys.task(task_id), mapping={"msg": garbage.message(task_id), **garbage.fields(task_id)}
            )
            pipeline.execute_command("XADD", keys.stream, "*", *garbage.entry(task_id))
        pipeline.execute()
        good.update(info.id for info in client.enqueue_many([("good", {})] * GOOD))
        wait_until(lambda: queue.entries() < 2 * BATCH, what=f"progress:\n{one.log_tail()}")
    wait_until(lambda: queue.entries() == 0, what=f"an empty stream:\n{one.log_tail()}")
    assert queue.pending() == 0
    assert set(one.ledger.ends()) == good
    assert one.worker_pids() == workers
    for event in ("worker died", "maintenance loop failed"):
        assert one.log_records(event) == []
    assert one.maintenance_errors() == []
    findings = json.loads(one.run_command("doctor", "--deep", "--json").stdout)["findings"]
    places = Counter(finding["code"] for finding in findings if finding["code"] in MISPLACED)
    assert places == {"nowhere": garbage.unnamed}
    with Inspector(redis_url, namespace=namespace, timeout=LONG_S) as inspector:
        for task in inspector.list_tasks("default", State.ARCHIVED, limit=500).tasks:
            inspector.show_task("default", task.id)
    assert one.stop() == 0
