"""Each attempt has its own scoped sessions, which are removed at its end."""

import asyncio
import subprocess
import sys
import threading
from contextlib import closing
from functools import partial
from typing import Annotated

import pytest
from pydantic import AfterValidator
from sqlalchemy import create_engine, event, func, insert, literal_column, select, text, update
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from chronosd import Task
from chronosd.handlers.outcome import Failed, Rejected, Succeeded
from chronosd.ipc.board import Board
from chronosd.testing import run, run_async
from chronosd.worker.execution.default_pool import DefaultPool
from chronosd.worker.execution.run import Cancelled
from tests.support.apps.ledger_models import Entry
from tests.support.rigs.executor import SLOTS, Rig
from tests.support.waiting import LONG_S, wait_until

SCOPES = [None, threading.get_ident, threading.current_thread, lambda: "one tenant"]
MORE_THAN_THE_POOL = 20
on_postgresql = pytest.mark.parametrize(
    "db", [pytest.param("postgresql", marks=pytest.mark.databases)], indirect=True
)


def as_async(job):
    async def handler(task):
        job(task)

    return handler


def as_sync(job):
    return job


def decline():
    raise RuntimeError("declined")


@pytest.mark.parametrize("form", [as_sync, as_async])
def test_the_next_task_commits_nothing_of_an_earlier_one(db, error_of, form):
    for number, scope in enumerate(SCOPES):
        scoped = scoped_session(sessionmaker(db.engine), scope)

        def fails(task, scoped=scoped):
            scoped.add(Entry(name="debit"))
            decline()

        def forgets(task, scoped=scoped):
            scoped.execute(insert(Entry).values(name="forgotten"))

        def commits(task, scoped=scoped, name=f"fee {number}"):
            scoped.add(Entry(name=name))
            scoped.commit()
            scoped.scalars(select(Entry)).all()

        assert "declined" in error_of(form(fails))
        assert "uncommitted changes in a scoped_session" in error_of(form(forgets))
        assert error_of(form(commits)) == ""
    assert db.names() == ["fee 0", "fee 1", "fee 2", "fee 3"]
    assert db.engine.pool.checkedout() == 0


@pytest.mark.parametrize("form", [as_sync, as_async])
def test_a_task_inherits_no_row_bind_or_info(db, error_of, form):
    db.insert("account", 50)
    db.scoped.configure(expire_on_commit=False)
    cached, found = [], []

    def credits(task):
        found.append((db.scoped.bind, dict(db.scoped.info)))
        cached.append(account := db.scoped.get_one(Entry, "account"))
        account.cents += 50
        db.scoped.commit()
        db.scoped.bind, db.scoped.info["tenant"] = db.engine.execution_options(), "acme"

    for _ in range(5):
        assert error_of(form(credits)) == ""
        with db.engine.begin() as another_worker:
            another_worker.execute(text("UPDATE entries SET cents = cents + 50"))
    assert db.column(Entry.cents) == [550]
    assert found == [(db.engine, {})] * 5


def test_a_session_that_tasks_share_keeps_its_rows(db, error_of):
    with Session(db.engine) as shared:
        assert error_of(lambda task: shared.add(Entry(name="kept"))) == ""
        assert "ZeroDivisionError" in error_of(lambda task: 1 / 0)
        assert error_of(lambda task: shared.commit()) == ""
    assert db.names() == ["kept"]


# -- concurrent async handlers ------------------------------------------------------------------------


def debit_and_fee(add, commit):
    """Two handlers: the second commits while the first has added a row, and then the first fails."""
    has_added, has_committed = asyncio.Event(), asyncio.Event()

    async def debit(task):
        add(Entry(name="debit"))
        has_added.set()
        await has_committed.wait()
        decline()

    async def fee(task):
        await has_added.wait()
        add(Entry(name="fee"))
        await commit()
        has_committed.set()

    return debit, fee


@pytest.mark.parametrize("scope", [SCOPES[0], SCOPES[-1]], ids=["thread", "custom"])
def test_concurrent_async_handlers_do_not_save_each_other_s_changes(db, in_worker, scope):
    scoped = scoped_session(sessionmaker(db.engine), scope)

    async def commit():
        scoped.commit()

    declined, saved = in_worker(2)(*debit_and_fee(scoped.add, commit))
    assert ("declined" in declined, saved, db.names()) == (True, "", ["fee"])


def readers(scoped):
    """Handlers that all hold a row that they have read while they wait for each other."""
    together = asyncio.Barrier(MORE_THAN_THE_POOL)

    async def reads(task):
        row = scoped.get_one(Entry, "account")
        await together.wait()
        assert vars(row)["cents"] == 50  # not expired
        assert scoped().expire_on_commit

    return [reads] * MORE_THAN_THE_POOL


def test_more_async_handlers_than_connections_can_read_and_wait(db, in_worker):
    db.insert("account", 50)
    assert set(in_worker(MORE_THAN_THE_POOL)(*readers(db.scoped))) == {""}
    assert db.engine.pool.checkedout() == 0


@pytest.fixture
def while_scarce(db, in_worker):
    """A function that runs a handler's two halves, between which another handler needs a connection."""
    db.insert("account", 50)
    engine = create_engine(db.url, pool_size=1)
    errors_of = in_worker(2)

    def run_halves(before, after, **options):
        scoped = scoped_session(sessionmaker(engine.execution_options(**options)))
        has_begun, has_read, found = asyncio.Event(), asyncio.Event(), []

        async def holds(task):
            held = before(scoped)
            has_begun.set()
            await has_read.wait()
            found.append(after(scoped, held))
            scoped.rollback()

        async def reads(task):
            await has_begun.wait()
            with engine.connect():
                has_read.set()

        assert errors_of(holds, reads) == ["", ""]
        return found[0]

    yield run_halves
    engine.dispose()


def in_use(scoped, _):
    return scoped.bind.pool.checkedout()


def load(scoped):
    return scoped.get_one(Entry, "account")


@on_postgresql
def test_a_connection_is_released_only_if_its_transaction_holds_nothing(while_scarce):
    names, lock = select(Entry.name), "pg_advisory_xact_lock(1)"
    releasing = [
        lambda scoped: load(scoped).lines,
        lambda scoped: scoped.query(Entry).filter(func.lower(Entry.name) == "a", ~Entry.lines.any()).count(),
    ]
    keeping = [
        lambda scoped: (scoped.begin(), load(scoped)),
        lambda scoped: (load(scoped), scoped.connection()),
        lambda scoped: scoped.get_one(Entry, "account", with_for_update=True),
        lambda scoped: scoped.execute(select(names.with_for_update().subquery())),
        lambda scoped: scoped.execute(names.suffix_with("FOR UPDATE")),
        lambda scoped: scoped.execute(
            select(update(Entry).where(False).values(cents=0).returning(Entry).cte())
        ),
        lambda scoped: scoped.execute(names.execution_options(yield_per=1)).all(),
        lambda scoped: scoped.execute(select(func.pg_notify("paid", ""))),
        lambda scoped: scoped.execute(select(literal_column(lock))),
        lambda scoped: scoped.execute(text(f"SELECT {lock}").columns()),
        lambda scoped: scoped.execute(text("SET LOCAL work_mem = '8MB'")),
    ]
    assert [while_scarce(before, in_use) for before in releasing] == [0] * len(releasing)
    assert [while_scarce(before, in_use) for before in keeping] == [1] * len(keeping)
    assert while_scarce(load, in_use, isolation_level="REPEATABLE READ") == 1


def test_a_session_does_not_notice_that_its_connection_was_released(db, while_scarce):
    commits = []

    def changes(scoped):
        event.listen(scoped(), "after_commit", commits.append)
        (row := load(scoped)).cents += 1
        return row

    def rolls_back(scoped, row):
        found = in_use(scoped, row), row.cents
        scoped.rollback()
        return *found, row.cents

    assert (while_scarce(changes, rolls_back), commits) == ((0, 51, 50), [])
    while_scarce(changes, lambda scoped, _: scoped.commit())
    assert (db.column(Entry.cents), len(commits)) == ([51], 1)


def test_a_session_stays_open_for_a_branch_that_outlives_its_attempt(db):
    async def main():
        may_finish, branches = asyncio.Event(), []

        async def transfers():
            db.scoped.add(Entry(name="debit"))
            await may_finish.wait()
            db.scoped.add(Entry(name="credit"))
            db.scoped.commit()
            db.scoped.execute(select(Entry)).all()

        async def leaves_it(task):
            branches.append(asyncio.create_task(transfers()))
            await asyncio.sleep(0)
            decline()

        assert type(await run_async(leaves_it)) is Failed
        may_finish.set()
        await asyncio.wait(branches)

    asyncio.run(main())
    assert (db.names(), db.engine.pool.checkedout()) == (["credit", "debit"], 0)


# -- calls in the daemon's default thread pool --------------------------------------------------------


def with_default_pool(*jobs):
    """Runs async handlers at once, with a daemon's thread pool of one thread. Returns their outcomes."""

    async def main():
        asyncio.get_running_loop().set_default_executor(pool := DefaultPool(1))
        pool._max_workers = 1
        return await asyncio.gather(*map(run_async, jobs))

    return asyncio.run(main())


def test_a_call_that_fails_in_the_thread_pool_is_rolled_back(db):
    async def goes_on(task):
        with pytest.raises(RuntimeError):
            await asyncio.to_thread(lambda: (db.scoped.add(Entry(name="debit")), decline()))
        await asyncio.to_thread(db.scoped.commit)

    assert (with_default_pool(goes_on), db.names()) == ([Succeeded()], [])


def test_a_row_that_a_call_in_the_thread_pool_has_committed_can_be_read(db):
    def create():
        db.scoped.add(row := Entry(name="order", cents=7))
        db.scoped.commit()
        return row

    async def creates(task):
        return (await asyncio.to_thread(create)).cents

    assert (with_default_pool(creates), db.engine.pool.checkedout()) == ([Succeeded(b"7")], 0)


def test_attempts_do_not_share_the_session_of_a_thread_of_the_pool(db):
    async def forgets(task):
        await asyncio.get_running_loop().run_in_executor(None, db.scoped.add, Entry(name="forgotten"))

    async def commits(task):
        await asyncio.to_thread(db.scoped.commit)

    assert list(map(type, with_default_pool(forgets, commits))) == [Rejected, Succeeded]
    assert db.names() == []


def test_more_async_handlers_than_connections_can_read_in_the_thread_pool_and_wait(db):
    db.insert("account", 50)
    together = asyncio.Barrier(MORE_THAN_THE_POOL)

    async def reads(task):
        row = await asyncio.to_thread(db.scoped.get_one, Entry, "account")
        await together.wait()
        return row.cents

    assert with_default_pool(*[reads] * MORE_THAN_THE_POOL) == [Succeeded(b"50")] * MORE_THAN_THE_POOL


def test_a_session_stays_open_for_a_call_that_outlives_its_attempt(db):
    has_added, may_finish = threading.Event(), threading.Event()

    def transfer():
        db.scoped.add(Entry(name="debit"))
        has_added.set()
        may_finish.wait(LONG_S)
        db.scoped.add(Entry(name="credit"))
        db.scoped.commit()
        db.scoped.execute(select(Entry)).all()

    async def leaves_it(task):
        loop = asyncio.get_running_loop()
        loop.run_in_executor(None, transfer)
        has_added.wait(LONG_S)
        loop.call_soon(may_finish.set)

    assert with_default_pool(leaves_it) == [Succeeded()]
    assert (db.names(), db.engine.pool.checkedout()) == (["credit", "debit"], 0)


@pytest.fixture
def board(tmp_path):
    with closing(Board.create(tmp_path / "board", SLOTS, consumer="c", queues=["q"])) as created:
        yield created


def test_the_sessions_of_a_sync_handler_s_validators_are_removed_too(db, board):
    db.insert("account")

    def loads(task: Task[Annotated[str, AfterValidator(lambda name: db.scoped.get_one(Entry, name))]]):
        return task.args.name

    async def main():
        rig, found = Rig(board), []
        for payload in (b'"account"', b'"missing"'):
            found += [
                await rig.of(loads, payload=payload) == Succeeded(b'"account"'),
                db.engine.pool.checkedout(),
            ]
        return found

    assert asyncio.run(main()) == [True, 0, False, 0]


def test_a_cancelled_attempt_s_sessions_are_removed_once_its_call_has_returned(db, board):
    has_begun, may_return = threading.Event(), threading.Event()

    async def is_cancelled(task):
        db.scoped.execute(insert(Entry).values(name="debit"))
        await asyncio.to_thread(lambda: (has_begun.set(), may_return.wait(LONG_S)))

    async def main():
        rig = Rig(board)
        started = rig.run(is_cancelled)
        await asyncio.to_thread(has_begun.wait, LONG_S)
        attempt = started.aio
        rig.executor.cancel(started, Cancelled.TIMEOUT)
        await attempt
        may_return.set()
        await rig.outcome(started)
        return db.engine.pool.checkedout()

    assert (asyncio.run(main()), db.names()) == (0, [])


# -- inline tasks -------------------------------------------------------------------------------------


@pytest.mark.parametrize("form", [as_sync, as_async])
@pytest.mark.parametrize("keeps_session", [True, False])
def test_an_inline_task_leaves_the_transaction_of_its_test_alone(db, form, keeps_session):
    found = []
    with db.engine.connect() as connection, connection.begin() as transaction:
        db.scoped.configure(bind=connection)
        db.scoped.add(Entry(name="fixture"))
        db.scoped.commit()
        if not keeps_session:
            db.scoped.remove()
        assert run(form(lambda task: found.extend(db.scoped.scalars(select(Entry.name))))) == Succeeded()
        assert transaction.is_active
        assert found == db.scoped.scalars(select(Entry.name)).all() == ["fixture"]
        db.scoped.remove()
        transaction.rollback()


def test_an_inline_task_sees_and_keeps_the_uncommitted_changes_of_its_test(db):
    db.scoped.add(Entry(name="fixture"))
    assert run(lambda task: len(db.scoped.scalars(select(Entry)).all())) == Succeeded(b"1")
    assert type(run(lambda task: decline())) is Failed
    db.scoped.commit()
    assert db.names() == ["fixture"]


# -- async_scoped_session -----------------------------------------------------------------------------


@pytest.mark.parametrize("scope", [asyncio.current_task, threading.get_ident], ids=["task", "thread"])
def test_each_attempt_has_its_own_async_scoped_session(db, in_worker, scope):
    engine, errors_of = create_async_engine(db.async_url), in_worker(2)
    scoped = async_scoped_session(async_sessionmaker(engine), scope)

    async def forgets(task):
        await scoped.execute(insert(Entry).values(name="forgotten"))

    async def reads(task):
        await scoped.execute(select(Entry))

    async def disposes(task):
        await engine.dispose()

    declined, saved = errors_of(*debit_and_fee(scoped.add, scoped.commit))
    assert ("declined" in declined, saved) == (True, "")
    assert "uncommitted changes" in errors_of(forgets)[0]
    assert set(errors_of(*[reads] * MORE_THAN_THE_POOL)) == {""}
    wait_until(lambda: engine.pool.checkedout() == 0)
    assert (errors_of(disposes), db.names()) == ([""], ["fee"])


def test_an_inline_task_closes_its_async_sessions_before_it_returns(db):
    async def main():
        engine = create_async_engine(db.async_url)
        scoped = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)

        async def reads(task):
            await asyncio.gather(scoped.execute(select(Entry)), task.step("count", count))

        async def count():
            return len((await scoped.scalars(select(Entry))).all())

        outcome, in_use = await run_async(reads), engine.pool.checkedout()
        await engine.dispose()
        return outcome, in_use

    assert asyncio.run(main()) == (Succeeded(), 0)


# -- Flask-SQLAlchemy ---------------------------------------------------------------------------------


@pytest.fixture
def flask_db(db):
    from flask import Flask
    from flask_sqlalchemy import SQLAlchemy

    app = Flask("shop")
    app.config["SQLALCHEMY_DATABASE_URI"] = db.url
    extension = SQLAlchemy(app)
    with app.app_context():
        engine = extension.engine

    def with_middleware(job):
        async def handler(task):
            with app.app_context():
                await job(task)

        return handler

    yield app, extension.session, with_middleware
    assert engine.pool.checkedout() == 0
    engine.dispose()


@pytest.mark.frameworks
def test_async_handlers_with_flask_s_contexts_neither_share_sessions_nor_exhaust_the_pool(
    db, flask_db, in_worker
):
    _, session, with_middleware = flask_db
    errors_of = in_worker(MORE_THAN_THE_POOL)
    db.insert("account", 50)
    # A thread has the attempt's application context, and therefore its session.
    jobs = debit_and_fee(session.add, partial(asyncio.to_thread, session.commit))
    declined, saved = errors_of(*map(with_middleware, jobs))
    assert ("declined" in declined, saved, db.names()) == (True, "", ["account", "fee"])
    assert set(errors_of(*map(with_middleware, readers(session)))) == {""}


@pytest.mark.frameworks
def test_an_inline_task_uses_the_flask_session_of_its_test_unless_it_has_its_own_context(db, flask_db):
    app, session, _ = flask_db

    def in_own_context(task):
        with app.app_context():
            return len(session.new)

    with app.app_context():
        assert type(run(lambda task: (session.add(Entry(name="debit")), decline()))) is Failed
        session.add(Entry(name="fixture"))
        assert run(lambda task: len(session.new)) == Succeeded(b"1")
        assert run(in_own_context) == Succeeded(b"0")
        session.commit()
    assert db.names() == ["fixture"]


@pytest.mark.parametrize("first", ["sqlalchemy.ext.asyncio", "sqlalchemy.orm"])
def test_an_application_may_import_any_part_of_sqlalchemy_first(first):
    program = f"""if True:
        from chronosd.handlers import libraries
        libraries.watch()
        import {first}
        from sqlalchemy.ext.asyncio import async_scoped_session
        assert isinstance(vars(async_scoped_session)["registry"], property)
    """
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=LONG_S)
    assert done.returncode == 0, done.stderr


def test_an_async_scoped_session_still_works_after_many_inline_tasks():
    for _ in range(sys.getrecursionlimit()):
        assert run(lambda task: None) == Succeeded()
    scoped = async_scoped_session(async_sessionmaker(), lambda: "scope")
    assert scoped() is scoped()
