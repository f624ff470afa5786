"""Async handlers that use a scoped session in `asyncio.to_thread` share a small pool, and lose nothing."""

import asyncio
import contextvars
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from sqlalchemy import create_engine, event, text
from sqlalchemy.orm import scoped_session, sessionmaker

from chronosd import current_task
from chronosd.handlers import libraries
from chronosd.handlers.libraries import scarce_connections
from chronosd.handlers.outcome import Succeeded
from chronosd.testing import run_async
from chronosd.worker.execution.default_pool import DefaultPool
from tests.support.apps.outboxes import url_of
from tests.support.processes import OF_THE_SESSION
from tests.support.servers.databases import database
from tests.support.waiting import LONG_S

TASKS = 10
DRIVERS = {"sqlite": "pysqlite", "postgresql": "psycopg", "mysql": "pymysql"}
POSTGRESQL, MYSQL = (pytest.param(kind, marks=pytest.mark.databases) for kind in ("postgresql", "mysql"))
READ = "SELECT cents FROM accounts"


def on(*kinds):
    return pytest.mark.parametrize("scoped", kinds, indirect=True)


@pytest.fixture(scope="module")
def mysql():
    with database("mysql") as server:
        OF_THE_SESSION.add(server.pid)
        yield server
        OF_THE_SESSION.discard(server.pid)


@pytest.fixture
def scoped(request):
    """A scoped session for an account of 50 cents. Its pool has only two connections."""
    libraries.watch()
    url = url_of(request.getfixturevalue(request.param), DRIVERS[request.param])
    engine = create_engine(url, pool_size=1, max_overflow=1, pool_timeout=LONG_S)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE accounts AS SELECT 50 AS cents"))
    yield scoped_session(sessionmaker(engine))
    assert engine.pool.checkedout() == 0
    with engine.begin() as connection:
        connection.execute(text("DROP TABLE accounts"))
    engine.dispose()


def outcomes(*jobs):
    """Runs async handlers at once, with a daemon's thread pool."""

    async def main():
        asyncio.get_running_loop().set_default_executor(DefaultPool(3 * TASKS))
        return await asyncio.gather(*map(run_async, jobs))

    return asyncio.run(main())


def execute(scoped, sql):
    result = scoped.execute(text(sql))
    return result.scalar() if result.returns_rows else None


def engine_of(scoped):
    return scoped.session_factory.kw["bind"]


@pytest.fixture
def in_new_thread():
    """Like `asyncio.to_thread`, but no two calls get the same thread, as may happen in a busy worker."""
    pools = []

    def call(func, *args):
        pools.append(pool := ThreadPoolExecutor(1))
        bound = partial(libraries.call_for, current_task(), partial(func, *args))
        return asyncio.wrap_future(pool.submit(contextvars.copy_context().run, bound))

    yield call
    for pool in pools:
        pool.shutdown()


@on("sqlite", POSTGRESQL, MYSQL)
def test_more_handlers_than_connections_can_read_with_sql_text_in_several_calls(scoped, in_new_thread):
    async def reads(task):
        return [await in_new_thread(execute, scoped, READ) for _ in range(3)]

    assert outcomes(*[reads] * TASKS) == [Succeeded(b"[50,50,50]")] * TASKS


@on("sqlite", POSTGRESQL)
@pytest.mark.parametrize("level", [None, "AUTOCOMMIT"])
def test_handlers_that_have_read_with_sql_text_wait_without_a_connection(scoped, level):
    if level:
        scoped.configure(bind=engine_of(scoped).execution_options(isolation_level=level))
    together = asyncio.Barrier(TASKS)

    async def reads(task):
        for _ in range(2):
            found = await asyncio.gather(*(asyncio.to_thread(execute, scoped, READ) for _ in range(3)))
            await together.wait()
        return found

    assert outcomes(*[reads] * TASKS) == [Succeeded(b"[50,50,50]")] * TASKS


@on("sqlite", POSTGRESQL, MYSQL)
def test_a_later_call_commits_a_write_that_was_made_with_sql_text(scoped, in_new_thread):
    engine, add = engine_of(scoped), "UPDATE accounts SET cents = cents + 1"
    function, *writes = {
        "sqlite": [None, f"{add} RETURNING cents"],
        "postgresql": [f"LANGUAGE sql AS '{add} RETURNING cents'", "SELECT pay()", f"DO 'BEGIN {add}; END'"],
        "mysql": [f"BEGIN {add}; RETURN 1; END", "SELECT pay()", "DO pay()"],
    }[engine.name]
    writes.append(add)

    async def pays(task):
        for write in writes:
            await in_new_thread(execute, scoped, write)
            await in_new_thread(scoped.commit)
        return await in_new_thread(execute, scoped, READ)

    if function:
        with engine.begin() as connection:
            connection.execute(text(f"CREATE FUNCTION pay() RETURNS integer {function}"))
    found = outcomes(pays)
    if function:
        with engine.begin() as connection:
            connection.execute(text("DROP FUNCTION pay"))
    assert found == [Succeeded(b"%d" % (50 + len(writes)))]


@on(POSTGRESQL, MYSQL)
def test_a_lock_or_setting_keeps_its_connection_between_calls(scoped, in_new_thread):
    engine, in_use = engine_of(scoped), {}
    statements = {
        "postgresql": [
            f"{READ} FOR SHARE",
            "SELECT pg_advisory_xact_lock(1)",
            "SELECT pg_advisory_xact_lock_shared(1)",
            "LOCK accounts IN ACCESS SHARE MODE",
            "SET LOCAL work_mem = '8MB'",
            "NOTIFY paid",
            "SELECT pg_advisory_lock(1)",
        ],
        "mysql": [f"{READ} LOCK IN SHARE MODE", "SELECT GET_LOCK('account', 0)"],
    }[engine.name] + [f"{READ} FOR UPDATE"]

    async def locks(task):
        for statement in statements:
            await in_new_thread(execute, scoped, statement)
            await in_new_thread(execute, scoped, READ)
            in_use[statement] = engine.pool.checkedout()
            await in_new_thread(scoped.rollback)
            engine.dispose()

    assert (outcomes(locks), in_use) == ([Succeeded()], dict.fromkeys(statements, 1))


@on("sqlite", POSTGRESQL)
def test_a_result_that_a_call_returns_keeps_its_connection_but_its_rows_do_not(scoped, in_new_thread):
    engine = engine_of(scoped)

    async def reads(task):
        result = await in_new_thread(scoped.execute, text(READ))
        in_use, cents = engine.pool.checkedout(), result.scalar()
        await in_new_thread(scoped.rollback)
        await in_new_thread(lambda: scoped.execute(text(READ)).fetchone())
        return in_use, cents, engine.pool.checkedout()

    assert outcomes(reads) == [Succeeded(b"[1,50,0]")]


@on(POSTGRESQL)
def test_a_transaction_goes_on_if_the_database_refuses_to_list_its_locks(scoped, in_new_thread):
    @event.listens_for(engine_of(scoped), "before_cursor_execute", retval=True)
    def refuse(_connection, _cursor, statement, values, *_):
        return "SELECT 1 / 0" if statement == scarce_connections._LOCKS else statement, values

    async def reads(task):
        await in_new_thread(execute, scoped, READ)
        return engine_of(scoped).pool.checkedout(), await in_new_thread(execute, scoped, READ)

    assert outcomes(reads) == [Succeeded(b"[1,50]")]


@on("sqlite")
def test_concurrent_calls_of_an_attempt_have_separate_sessions(scoped):
    both = threading.Barrier(2)

    def session_id():
        session = scoped()
        both.wait(LONG_S)
        assert session is scoped()
        return id(session)

    async def calls(task):
        return len(set(await asyncio.gather(asyncio.to_thread(session_id), asyncio.to_thread(session_id))))

    assert outcomes(calls) == [Succeeded(b"2")]
