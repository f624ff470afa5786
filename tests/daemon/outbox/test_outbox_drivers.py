"""The outbox with the drivers that applications use, sync and async, on real databases."""

import asyncio
import sqlite3
from contextlib import AsyncExitStack, closing
from functools import partial

import aiosqlite
import pytest
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from chronosd import Inspector
from chronosd.client.outbox.relay import Relay
from chronosd.contrib.outbox import Outbox
from tests.support.apps.outboxes import ASYNC, drivers, result, rows, url_of
from tests.support.apps.outboxes import shop as shop
from tests.support.apps.outboxes import sqlite as sqlite
from tests.support.waiting import LONG_S, wait_until

ARGS = {"note": "100 %s ? :p1 $1 '; -- Zoë"}


@pytest.fixture
def check(shop, driver, client, redis_url, namespace):
    """Writes with a transaction, rolls back, writes, commits; then relays with the same driver."""

    async def run(target, rollback, commit, connect):
        outbox = Outbox(client)
        add = outbox.aadd if driver in ASYNC else outbox.add
        await result(add(target, "ship", "rolled back"))
        await result(rollback())
        if driver in ASYNC:
            with pytest.raises(TypeError, match=r"use `await outbox\.aadd"):
                outbox.add(target, "ship", "not awaited")
        for task_id in ("a", "b", "a"):
            await result(add(target, "ship", ARGS, task_id=task_id))
        assert rows(shop) == []
        await result(commit())
        assert rows(shop) == ["a", "b", "a"]

        relay = Relay(client, connect, after_s=-60, loop=asyncio.get_running_loop())

        def relay_twice():
            with closing(relay):
                return relay.run_once(), relay.run_once()

        first, second = await asyncio.to_thread(relay_twice)
        assert (first.sent, second.sent, second.refused, rows(shop)) == (2, 0, 1, ["a"])
        assert "task id 'a' is in use" in second.refusal
        assert relay._has_isolation_levels is (shop.kind == "postgresql")
        with Inspector(redis_url, namespace=namespace, timeout=LONG_S) as inspector:
            tasks = inspector.list_tasks("default", "pending").tasks
        assert [(task.id, task.args) for task in tasks] == [("a", ARGS), ("b", ARGS)]

    return run


@drivers("pysqlite", "psycopg", *ASYNC)
@pytest.mark.parametrize("what", ["connection", "session", "scoped session"])
def test_sqlalchemy_writes_with_its_transaction_and_relays(shop, driver, check, what):
    async def main():
        if driver in ASYNC:
            engine = create_async_engine(url_of(shop, driver))
            session = partial(AsyncSession, engine)
            scoped = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
        else:
            engine = create_engine(url_of(shop, driver))
            session, scoped = partial(Session, engine), scoped_session(sessionmaker(engine))
        connect = {"connection": lambda: engine, "session": session, "scoped session": lambda: scoped}[what]
        target = connect()
        if target is engine:
            target = await engine.connect() if driver in ASYNC else engine.connect()
        try:
            await check(target, target.rollback, target.commit, connect)
        finally:
            await result(target.close())
            await result(engine.dispose())

    asyncio.run(main())


class Wrapper:
    """Hides the driver, as an application's own tracing does."""

    def __init__(self, wrapped):
        self._wrapped = wrapped

    def __getattr__(self, name):
        found = getattr(self._wrapped, name)
        return (lambda: Wrapper(found())) if name == "cursor" else found


def connect_with_dict_rows(shop, driver):
    if driver == "aiosqlite":
        return aiosqlite.connect(f"{shop.folder}/shop.db")
    if shop.kind == "sqlite":
        connection = shop.connect()
        connection.row_factory = lambda cursor, row: dict(sqlite3.Row(cursor, row))
    else:
        import psycopg

        make = psycopg.AsyncConnection if driver in ASYNC else psycopg.Connection
        connection = make.connect(
            f"host={shop.folder} user=shop dbname=postgres",
            row_factory=psycopg.rows.dict_row,
            cursor_factory=psycopg.RawCursor if "raw" in driver else None,
        )
    return Wrapper(connection) if "wrapped" in driver else connection


@drivers(
    "sqlite", "wrapped sqlite", "aiosqlite", "psycopg", "wrapped psycopg", "raw psycopg", "psycopg_async"
)
@pytest.mark.parametrize("what", ["connection", "cursor"])
def test_a_driver_writes_with_its_transaction_and_relays(shop, driver, check, what):
    async def main():
        connect = partial(connect_with_dict_rows, shop, driver)
        target = connection = await connect() if driver in ASYNC else connect()
        try:
            if what == "cursor":
                target = await connection.cursor() if driver == "aiosqlite" else connection.cursor()
            await check(target, connection.rollback, connection.commit, connect)
        finally:
            await result(connection.close())

    asyncio.run(main())


@drivers("asyncpg")
def test_a_connection_of_asyncpg_is_used_and_its_pool_is_refused(shop, driver, check, client):
    import asyncpg

    async def main():
        where = {"host": shop.folder, "user": "shop", "database": "postgres"}
        async with asyncpg.create_pool(**where, min_size=1) as pool, pool.acquire() as connection:
            with pytest.raises(TypeError, match=r"of your transaction \(got Pool\)"):
                await Outbox(client).aadd(pool, "ship")
            await connection.execute("BEGIN")
            ends = [partial(connection.execute, end) for end in ("ROLLBACK AND CHAIN", "COMMIT")]
            await check(connection, *ends, partial(asyncpg.connect, **where))

    asyncio.run(main())


@drivers(*ASYNC)
def test_add_works_within_run_sync_of_sqlalchemy(shop, driver, client):
    def write(connection):
        targets = (connection.connection.cursor(), connection)
        return [Outbox(client).add(target, "ship", ARGS).id for target in targets]

    async def main():
        engine = create_async_engine(url_of(shop, driver))
        async with AsyncExitStack() as stack:
            stack.push_async_callback(engine.dispose)
            return await (await stack.enter_async_context(engine.begin())).run_sync(write)

    assert asyncio.run(main()) == rows(shop)


def test_what_has_no_transaction_is_refused(client):
    engines = (create_engine("sqlite://"), create_async_engine("sqlite+aiosqlite://"))
    for wrong in (*engines, sessionmaker(), "shop.db", None):
        with pytest.raises(TypeError, match="needs the session, connection or cursor"):
            Outbox(client).add(wrong, "ship")


@pytest.mark.parametrize("wrong", [None, "dbname=shop"])
def test_the_relay_refuses_what_is_no_connection(client, wrong):
    with pytest.raises(TypeError, match=r"outbox\.connect must return a database connection"):
        Relay(client, lambda: wrong).run_once()


APP = """
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine
from contextlib import asynccontextmanager
from chronosd.contrib.outbox import Outbox

engine = create_async_engine({url!r})

@asynccontextmanager
async def lifespan():
    async with engine.connect():  # leaves the relay a connection of the handlers' event loop
        pass
    yield
    await engine.dispose()

async def connect():
    return await engine.connect()

async def order(task):
    async with engine.begin() as connection:
        await Outbox(task.client).aadd(connection, "count")
        await connection.execute(text("UPDATE chronosd_outbox SET created_at = created_at - 11"))
"""


@drivers("aiosqlite", "asyncpg")
def test_a_daemon_relays_with_the_async_engine_of_its_handlers(shop, driver, daemon, client):
    one = daemon(
        handlers=APP.format(url=url_of(shop, driver)),
        workers=1,
        lifespan="handlers:lifespan",
        outbox={"connect": "handlers:connect", "every": "100ms"},
        config={"handlers": {"order": "handlers:order", "count": "tests.support.apps.jobs:count"}},
    ).start()
    client.enqueue("order")
    wait_until(lambda: one.ledger.ends() and not rows(shop), what="the relayed task")
    assert one.stop() == 0
    assert one.log_records("outbox failed") == []
