"""Handlers that report or exceed their time limit, and one that reports data with its progress."""

import asyncio
import sqlite3
import time
from contextlib import closing
from datetime import date
from pathlib import Path

from chronosd import RetryIn, current_task, handler

ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n"


def _hours_left() -> int:
    return round((current_task().deadline_at - time.time()) / 3600)


@handler("limit:hours", timeout="1h", retention="1h")
def hours() -> int:
    return _hours_left()


@handler("limit:retried", timeout="1h", retention="1h", retry={"base": "1ms"})
async def retried() -> int:
    task = current_task()
    if task.attempt == 1:
        raise OSError("once")
    if task.attempt == 2:
        raise RetryIn(0.001)
    await task.sleep("nap", 0.001)
    return _hours_left()


@handler("limit:parent", timeout="1h", retention="1h")
def parent() -> list[int]:
    task = current_task()
    own = task.run("own", hours.using(timeout="3h").bind())
    return [own, task.run("plain", hours.bind()), _hours_left()]


@handler("limit:sleep", timeout="1h", max_retry=0)
async def sleep() -> None:
    await asyncio.Event().wait()


@handler("limit:query", timeout="1h", retention="1h", max_retry=0)
def query(until: str) -> int:
    """Runs a query that ends only if the file exists."""
    with closing(sqlite3.connect(":memory:")) as database:
        if not until:
            return database.execute(ENDLESS).fetchone()[0]
        while not Path(until).exists():
            time.sleep(0.01)
        return database.execute("SELECT 42").fetchone()[0]


@handler("limit:report", retention="1h")
def report(size: int) -> None:
    current_task().progress(1, 2, "rows", data={"day": date(2027, 1, 2), "text": "x" * size})


@handler("limit:own_status", retention="1h")
def own_status() -> list:
    """Cancels itself, and succeeds all the same."""
    task = current_task()
    while (before := task.client.status(task.id)).started_at is None:
        time.sleep(0.01)
    task.client.cancel(task.id)
    return [before.to_json(), task.client.status(task.id).to_json()]


FUNCTIONS = (hours, retried, parent, sleep, query, report, own_status)
