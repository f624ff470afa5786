"""The application of the fixture ``site``."""

import asyncio
import os
from contextvars import ContextVar
from datetime import date

from chronosd import RetryIn, SkipRetry, current_task, handler, headers

tenant = ContextVar("tenant", default=None)


def activate_tenant(task, call_next):
    tenant.set(task.headers.get("tenant"))
    return call_next(task)


async def activate_tenant_async(task, call_next):
    return await activate_tenant(task, call_next)


@handler(retention="1h", queue="a")
async def report():
    task = current_task()
    return {"headers": task.headers, "trace": task.trace}


@handler(retention="1h", queue="b")
def stumble():
    if current_task().attempt == 1:
        raise RetryIn(0.01)
    return tenant.get(), report.using(headers={"request": None}).enqueue().id


@handler(retention="1h")
def add(number: int) -> int:
    task = current_task()
    return number + (task.prev_result(int) or 0) + sum(task.group_results(int))


@handler(queue="a")
def fail(user: int):
    raise SkipRetry("no such user")


@handler("site:dead", retention="1h")
def dead(id: str, args=None):
    return {"id": id, "args": args, "headers": headers.current()}


@handler(retention="1h")
async def export(gate: str) -> date:
    current_task().progress(1, 4, "rows")
    while not await asyncio.to_thread(os.path.exists, gate):  # noqa: ASYNC110 - another process opens it
        await asyncio.sleep(0.02)
    return date(2026, 2, 1)
