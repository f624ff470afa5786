"""The application of tests/daemon/chaos/test_model.py, which enqueues by name and never imports it."""

import asyncio
import json
import random

from chronosd import RetryIn, SkipRetry, current_task, handler
from tests.support.apps.ledger import Ledger

ledger = Ledger.of_environment()


async def attempt(name: str, does: str) -> None:
    task = current_task()
    failures = sorted(task.group_failures()) if does == "report" else None
    ledger.write("start", name, task.attempt, json.dumps([task.id, task.queue, task.key, failures]))
    try:
        await asyncio.sleep(random.uniform(0.002, 0.02))
        if does == "die":
            raise SkipRetry("told to")
        if does == "fail" and task.attempt == 1:
            raise RuntimeError("told to")
        if does == "back off" and task.attempt == 1 and task.queue != "free":
            await task.client.pause_key(task.queue, task.key, "50ms")
            raise RetryIn("50ms", charge=False)
        if does == "sleep":
            await task.sleep("nap", "20ms")
        if does == "enqueue":
            await task.client.enqueue("ordered", {"name": f"{name}/child", "key": "children"})
        ledger.write("end", name, task.attempt, task.id)
    finally:
        ledger.write("left", name, task.attempt, task.id)


@handler("free", queue="free", max_retry=1000)
async def free(name: str, key: str = "", does: str = "") -> None:
    await attempt(name, does)


@handler("limited", queue="limited", max_retry=1000, priority=1)
async def limited(name: str, key: str, does: str = "") -> None:
    await attempt(name, does)


@handler("ordered", queue="ordered", max_retry=1000, key=lambda key: key)
async def ordered(name: str, key: str, does: str = "") -> None:
    await attempt(name, does)


@handler("merged", queue="limited", max_retry=1000, debounce="100ms")
async def merged(name: str, key: str, does: str = "") -> None:
    await attempt(name, does)
