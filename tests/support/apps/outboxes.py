"""Databases with an outbox, their drivers, and an application that never sends its tasks to Redis."""

import sqlite3
import time
from contextlib import closing
from inspect import iscoroutine
from pathlib import Path
from typing import Any

import pytest

from chronosd import Client
from chronosd.client.outbox.table import DDL
from chronosd.contrib.outbox import Outbox
from tests.support.servers.databases import database

ASYNC = ("aiosqlite", "asyncpg", "psycopg_async")


@pytest.fixture
def sqlite():
    with database("sqlite") as opened:
        yield opened


@pytest.fixture
def shop(request, driver):
    """Returns a database that suits the test's ``driver``, with an empty outbox table."""
    opened = request.getfixturevalue("sqlite" if "sqlite" in driver else "postgresql")
    with closing(opened.connect()) as connection:
        connection.execute("DROP TABLE IF EXISTS chronosd_outbox")
        connection.execute(DDL[opened.kind])
        connection.commit()
    return opened


def drivers(*names):
    marked = [pytest.param(name, marks=[] if "sqlite" in name else pytest.mark.databases) for name in names]
    return pytest.mark.parametrize("driver", marked)


def rows(shop):
    with closing(shop.connect()) as connection:
        return [
            task_id for (task_id,) in connection.execute("SELECT task_id FROM chronosd_outbox ORDER BY seq")
        ]


def url_of(shop, driver):
    if shop.kind == "sqlite":
        return f"sqlite+{driver}:///{shop.folder}/shop.db"
    if shop.kind == "mysql":
        return f"mysql+{driver}://root@/shop?unix_socket={shop.folder}/socket&ssl_disabled=true"
    return f"postgresql+{driver}://shop@/postgres?host={shop.folder}"


async def result(call):
    return await call if iscoroutine(call) else call


class Shop:
    """An application that commits tasks to its outbox but never sends them, as if it had crashed."""

    def __init__(self, path: Path, client: Client) -> None:
        self._connection = sqlite3.connect(path)
        self._connection.execute(DDL["sqlite"])
        self._outbox = Outbox(client)

    def add(self, kind: str, args: Any, age_s: float = 11, **options: Any) -> str:
        """Writes a task to the outbox, backdated by ``age_s``, and returns its id.

        The daemon's relay ignores rows that are too recent.
        """
        with self._connection as connection:
            task = self._outbox.add(connection.cursor(), kind, args, **options)
            connection.execute(
                "UPDATE chronosd_outbox SET created_at = ? WHERE task_id = ?", (time.time() - age_s, task.id)
            )
        return task.id

    def task_ids(self) -> list[str]:
        return [task_id for (task_id,) in self._connection.execute("SELECT task_id FROM chronosd_outbox")]

    def close(self) -> None:
        self._connection.close()
