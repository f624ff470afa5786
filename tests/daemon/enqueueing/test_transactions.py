"""``using(transaction=...)`` sends exactly the tasks whose rows were committed."""

import asyncio
import sqlite3
from contextlib import closing

import pytest
from sqlalchemy import create_engine, event, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from chronosd import Client, Inspector, connect, handler, headers
from chronosd.broker.commands import send
from chronosd.broker.key_limits import KeyLimit, KeyLimits
from chronosd.broker.tasks.index import store_key_limits
from chronosd.client.outbox import sending
from chronosd.client.outbox.relay import Relay
from chronosd.client.outbox.table import DDL
from chronosd.contrib.outbox import Outbox
from chronosd.testing import RecordingClient, Succeeded
from tests.support.apps.outboxes import ASYNC, drivers, result, rows, url_of
from tests.support.apps.outboxes import shop as shop
from tests.support.apps.outboxes import sqlite as sqlite
from tests.support.servers.databases import database


@handler
def ship(name: str) -> str:
    return name


@pytest.fixture
def client(client):
    """The shared client, as the default client of functions."""
    with connect(client):
        yield client


@pytest.fixture
def engine(shop, driver):
    one = create_engine(url_of(shop, driver))
    yield one
    one.dispose()


def sent(client):
    return [one.args["name"] for one in Inspector.sharing(client).list_tasks("default", "pending").tasks]


async def use_savepoints(target, client, is_async):
    bound = ship.using(transaction=target)
    enqueue = bound.aenqueue if is_async else bound.enqueue
    await result(enqueue("rolled back"))
    await result(target.rollback())
    await result(enqueue("first"))
    for end in ("rollback", "commit"):
        outer = await target.begin_nested() if is_async else target.begin_nested()
        inner = await target.begin_nested() if is_async else target.begin_nested()
        await result(enqueue(end))
        await result(inner.commit())
        await result(getattr(outer, end)())
    await result(target.execute(text("SAVEPOINT raw")))
    await result(enqueue("raw"))
    await result(target.execute(text("ROLLBACK TO SAVEPOINT raw")))
    assert sent(client) == []
    await result(target.commit())
    assert sent(client) == ["first", "commit"]
    await result(enqueue("next"))
    await result(target.commit())
    await result(enqueue("never committed"))


@drivers("pysqlite", "psycopg", *ASYNC)
@pytest.mark.parametrize("what", ["connection", "session", "scoped session"])
def test_a_commit_sends_all_but_the_tasks_of_rolled_back_savepoints(shop, driver, client, what):
    async def main():
        if driver in ASYNC:
            engine = create_async_engine(url_of(shop, driver))
            target = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
        else:
            engine = create_engine(url_of(shop, driver))
            target = scoped_session(sessionmaker(engine))
        if what == "connection":
            target = await engine.connect() if driver in ASYNC else engine.connect()
        elif what == "session":
            target = target()
        try:
            if driver in ASYNC:
                with pytest.raises(TypeError, match="await aenqueue"):
                    ship.using(transaction=target).enqueue("not awaited")
            await use_savepoints(target, client, driver in ASYNC)
        finally:
            await result(target.close())
            await result(engine.dispose())

    asyncio.run(main())
    with closing(Relay(client, shop.connect, after_s=-60)) as relay:
        relayed = relay.run_once()
    assert (relayed.deleted, relayed.sent, sent(client)) == (3, 0, ["first", "commit", "next"])


@pytest.mark.databases
def test_it_works_without_returning_as_on_mysql(client):
    with database("mysql") as one:
        engine = create_engine("mysql+pymysql://", creator=one.connect)
        with Session(engine) as session:
            session.execute(text(DDL["mysql"]))
            engine.dialect.insert_returning = False  # MariaDB has it
            asyncio.run(use_savepoints(session, client, False))
            session.rollback()
            assert sent(client) == ["first", "commit", "next"]
            Inspector.sharing(client).purge("default")
            asyncio.run(post_in_order(session, client, False))
        engine.dispose()


@drivers("pysqlite", "psycopg")
@pytest.mark.parametrize(("end", "expected"), [("commit", ["a"]), ("rollback", [])])
def test_a_session_inside_an_outer_transaction_waits_for_that(engine, client, end, expected):
    with engine.connect() as connection:
        outer = connection.begin()
        with Session(connection) as session, session.begin():
            ship.using(transaction=session).enqueue("a")
        assert sent(client) == []
        getattr(outer, end)()
        connection.begin().commit()
    assert sent(client) == expected


@drivers("psycopg")
def test_a_commit_that_fails_or_silently_rolls_back_sends_nothing(engine, client):
    with Session(engine) as session:
        ship.using(transaction=session).enqueue("a")
        with pytest.raises(DBAPIError):
            session.execute(text("SELECT 1 / 0"))
        session.commit()
        ship.using(transaction=session).enqueue("b")
        session.execute(text("CREATE TEMP TABLE t (n int UNIQUE INITIALLY DEFERRED)"))
        session.execute(text("INSERT INTO t VALUES (1), (1)"))
        with pytest.raises(DBAPIError):
            session.commit()
    assert sent(client) == []


@drivers("pysqlite")
def test_without_redis_the_commit_succeeds_and_the_relay_sends_with_headers(engine, shop, client, namespace):
    away = Client(f"unix://{shop.folder}/absent", namespace=namespace, timeout=0.05)
    with away, connect(away), engine.begin() as connection, headers.use({"tenant": "Zoë\n'"}):
        task = ship.using(transaction=connection, discard=True).enqueue("a")
    with closing(Relay(client, shop.connect, after_s=-60)) as relay, headers.use({"of": "the relay"}):
        assert relay.run_once().sent == 1
    found = Inspector.sharing(client).find_task(task.id)
    assert (found.headers, found.message.no_archive) == ({"tenant": "Zoë\n'"}, True)


async def post_in_order(session, client, is_async):
    """Commits tasks of an ordered key, of which some are not sent, as if their process were slow."""
    limits = KeyLimits(KeyLimit(ordered=True))
    client.core.drive(
        send(store_key_limits(client.core.namespace.queue("default"), limits, may_replace=True))
    )
    key, slow = 'Zoë "5%_\\/', Outbox(client)
    for name in ("a", "unsent", "of another key", "also unsent", "b", "c"):
        if len(name) == 1:
            bound = ship.using(transaction=session, key=key)
            await result((bound.aenqueue if is_async else bound.enqueue)(name))
        else:
            add = slow.aadd if is_async else slow.add
            await result(add(session, ship.bind(name), key=key.upper() if "key" in name else key))
        await result(session.commit())
    assert sent(client) == ["a", "unsent", "also unsent", "b", "c"]


@drivers("pysqlite", "psycopg", *ASYNC)
def test_an_ordered_key_follows_the_commits_although_an_earlier_task_is_not_sent_yet(shop, driver, client):
    async def main():
        is_async = driver in ASYNC
        create = create_async_engine if is_async else create_engine
        engine = create(url_of(shop, driver), pool_size=1, max_overflow=0)
        session = (async_sessionmaker if is_async else sessionmaker)(engine)()
        try:
            await post_in_order(session, client, is_async)
        finally:
            await result(session.close())
            await result(engine.dispose())

    asyncio.run(main())


@drivers("pysqlite")
def test_a_task_with_a_key_keeps_later_commits_from_waiting_for_a_failed_server(engine, shop, namespace):
    away = Client(f"unix://{shop.folder}/absent", namespace=namespace, timeout=0.05)
    with away, connect(away), engine.begin() as connection:
        task = ship.using(transaction=connection, key="account").enqueue("a")
    assert away.core.drafter in sending._backoff_until
    assert rows(shop) == [task.id]


@drivers("pysqlite")
def test_rows_that_cannot_be_read_back_are_left_to_the_relay(engine, shop, client, caplog):
    def deny_select(action, *_):
        return sqlite3.SQLITE_DENY if action == sqlite3.SQLITE_SELECT else sqlite3.SQLITE_OK

    event.listen(engine, "commit", lambda connection: connection.connection.set_authorizer(deny_select))
    with engine.begin() as connection:
        task = ship.using(transaction=connection).enqueue("a")
    assert (rows(shop), sent(client)) == ([task.id], [])
    assert "a daemon will send" in caplog.text


@drivers("pysqlite")
def test_a_plain_driver_writes_the_row_and_an_engine_is_refused(engine, shop, client):
    with closing(shop.connect()) as connection, connection:
        task = ship.using(transaction=connection).enqueue("a")
    with pytest.raises(TypeError, match="got Engine"):
        ship.using(transaction=engine).enqueue("b")
    assert (rows(shop), sent(client)) == ([task.id], [])


@drivers("pysqlite")
def test_a_recording_client_runs_the_task_when_the_session_is_free_again(engine):
    def count(task):
        return session.scalar(text("SELECT COUNT(*) FROM chronosd_outbox"))

    recorder = RecordingClient(inline=True, handlers={ship.kind.name: count})
    with connect(recorder), Session(engine) as session:
        ship.using(transaction=session).enqueue("a")
        assert recorder.enqueued == []
        session.commit()
    assert [(one.args, one.outcome) for one in recorder.enqueued] == [({"name": "a"}, Succeeded(b"1"))]
