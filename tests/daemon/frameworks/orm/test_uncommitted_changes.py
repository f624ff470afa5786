"""No stored step or cursor outlives a rollback in SQLAlchemy, and a step answers only for its own changes."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from sqlalchemy import event, insert, select, text, update
from sqlalchemy.dialects import postgresql, sqlite
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from chronosd.handlers.outcome import Rejected, Succeeded
from chronosd.testing import run
from tests.support.apps.ledger_models import Entry, Line


def add(session):
    session.add(Entry(name="invoice"))


def flush(session):
    add(session)
    session.flush()


def modify(session):
    session.get_one(Entry, "old").cents = 5


def delete(session):
    session.delete(session.get_one(Entry, "old"))


def write_text(session):
    session.execute(text("/* note */ WITH one AS (SELECT 1) UPDATE entries SET cents = 5"))


def test_a_step_or_cursor_that_a_rollback_would_outdate_is_refused(db, error_of):
    db.insert("old")
    # Python's sqlite3 begins no transaction for a statement that starts with WITH.
    for change in (add, flush, modify, delete, *[write_text] * (db.engine.name != "sqlite")):

        def in_step(task, change=change):
            with sessionmaker(db.engine).begin() as session:
                task.step("save", change, session)

        def before_cursor(task, change=change):
            with sessionmaker(db.engine).begin() as session:
                change(session)
                task.cursor = 1

        assert "commit within the step's function" in error_of(in_step), change
        assert "set it after the commit" in error_of(before_cursor), change

    def with_core(task):
        with db.engine.begin() as connection:
            task.step("save", lambda: connection.execute(insert(Entry).values(name="core")).rowcount)

    assert "commit within the step's function" in error_of(with_core)
    assert db.names() == ["old"]


def test_reads_commits_and_autocommit_pass(db, error_of):
    def imports(task):
        with Session(db.engine) as session:
            task.step("read", lambda: len(session.scalars(select(Entry)).all()))
            task.cursor = 1
            task.step("save", lambda: (add(session), session.commit()))
            session.scalars(select(Entry)).all()
            task.cursor = 2
        with db.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            task.step("log", lambda: connection.execute(insert(Entry).values(name="log")).rowcount)
            task.cursor = 3

    assert error_of(imports) == ""
    assert db.names() == ["invoice", "log"]


def test_only_the_changes_of_a_concurrent_branch_pass(db, error_of):
    @asynccontextmanager
    async def connected():
        engine = create_async_engine(db.async_url)
        try:
            yield async_sessionmaker(engine)
        finally:
            await engine.dispose()

    async def concurrent(task):
        has_written, has_stored = asyncio.Event(), asyncio.Event()

        async def writes():
            async with sessions.begin() as session:
                await session.run_sync(flush)
                session.add(Entry(name="unflushed"))
                has_written.set()
                await has_stored.wait()

        async def stores():
            try:
                await task.step("other", has_written.wait)
                task.cursor = 1
            finally:
                has_stored.set()

        async with connected() as sessions:
            await asyncio.gather(writes(), stores())

    async def shares(task):
        async with connected() as sessions, sessions.begin() as session:
            await asyncio.gather(task.step("save", session.add, Entry(name="shared")))

    assert error_of(concurrent) == ""
    assert "commit within the step's function" in error_of(shares)
    assert db.names() == ["invoice", "unflushed"]


def test_a_session_s_commit_counts_inside_the_transaction_of_a_test(db):
    def saves(task, commit):
        with Session(connection) as session:
            statement = insert(Entry).values(name=commit.__name__)
            task.step("save", lambda: (session.execute(statement).rowcount, commit(session)))

    with db.engine.connect() as connection, connection.begin():
        assert type(run(lambda task: saves(task, Session.commit))) is Succeeded
        assert type(run(lambda task: saves(task, Session.flush))) is Rejected


def test_an_inline_step_is_refused_for_its_change_in_the_session_of_its_test(db):
    db.scoped.add(Entry(name="fixture"))
    assert run(lambda task: task.step("count", lambda: db.scoped.query(Entry).count())) == Succeeded(b"1")
    assert "commit within" in run(lambda task: task.step("save", add, db.scoped)).error


def test_a_statement_that_changes_no_row_needs_no_commit(db, error_of):
    dialect = sqlite if db.engine.name == "sqlite" else postgresql

    def inserts_once(task):
        if not db.scoped.execute(
            dialect.insert(Entry).values(name="event").on_conflict_do_nothing()
        ).rowcount:
            return
        db.scoped.commit()

    def claims(task):  # PostgreSQL returns the generated key
        db.scoped.execute(dialect.insert(Line).values(text="event").on_conflict_do_nothing())

    def updates_nothing(task):
        task.step(
            "claim", lambda: db.scoped.execute(update(Entry).filter_by(cents=9).values(cents=1)).rowcount
        )
        task.cursor = 1

    def locks_and_finds_it_done(task):
        db.scoped.scalars(select(Entry).with_for_update()).one()

    assert "uncommitted changes" in error_of(claims)
    assert error_of(lambda task: (claims(task), db.scoped.commit())) == ""
    jobs = [inserts_once, inserts_once, claims, updates_nothing, locks_and_finds_it_done]
    assert [error_of(job) for job in jobs] == [""] * 5
    assert db.names() == ["event"]


def test_a_write_whose_rows_the_driver_does_not_count_needs_a_commit(db, error_of):
    db.insert("old")
    statements = [update(Entry).values(cents=1).returning(Entry.name)]
    if db.engine.name != "sqlite":
        statements.append(text("WITH gone AS (DELETE FROM entries) SELECT 1 WHERE false"))
    for statement in statements:
        assert "uncommitted changes" in error_of(lambda task, it=statement: db.scoped.execute(it).close())


def test_a_savepoint_s_rollback_undoes_only_the_writes_after_it(db, error_of):
    def nested(*ends):
        def writes(task):
            savepoints = [(db.scoped.begin_nested(), db.scoped.add(Entry(name=str(n))))[0] for n in (1, 2)]
            db.scoped.flush()
            for savepoint, end in zip(reversed(savepoints), ends, strict=True):
                getattr(savepoint, end)()

        return error_of(writes)

    assert nested("commit", "rollback") == ""
    assert "uncommitted changes" in nested("rollback", "commit")


@pytest.mark.parametrize("db", [pytest.param("postgresql", marks=pytest.mark.databases)], indirect=True)
def test_a_statement_of_the_driver_s_own_class_runs(db, error_of):
    from psycopg import sql

    def inserts(task):
        with db.engine.begin() as connection:
            statement = sql.SQL("INSERT INTO {} VALUES ('composed', 0, '')").format(sql.Identifier("entries"))
            connection.exec_driver_sql(statement)

    assert (error_of(inserts), db.names()) == ("", ["composed"])


@pytest.mark.parametrize("autoflush", [True, False])
def test_a_step_that_only_reads_is_not_blamed_for_earlier_changes(db, error_of, autoflush):
    db.insert("order")
    db.scoped.configure(autoflush=autoflush)
    charges = []

    @event.listens_for(db.scoped, "before_flush")
    def audit(session, *_):
        session.add(Line(text="audit"))

    def pays(task):
        order = db.scoped.get_one(Entry, "order")
        db.scoped.expire(order)
        order.status = "paying"
        db.scoped.add(Line(text="fee", entry=order))
        task.step("charge", lambda: charges.append(([line.text for line in order.lines], order.cents)))
        db.scoped.commit()

    assert error_of(pays) == ""
    assert (charges, db.column(Entry.status)) == ([(["fee"], 0)], ["paying"])


def test_a_step_answers_for_its_own_change_beside_earlier_ones(db, error_of):
    db.insert("old")

    def sets_again(session, row):
        row.cents = 2

    def sets_another(session, row):
        row.status = "paid"

    def sets_back(session, row):
        session.flush()
        row.cents = 0

    def sets_and_flushes(session, row):
        row.cents = 2
        session.flush()

    def writes_after_the_flush(session, row):
        session.execute(insert(Line).values(text="fee"))

    def appends(session, row):
        row.lines.append(Line(text="fee"))

    for change in (sets_again, sets_another, sets_back, sets_and_flushes, writes_after_the_flush, appends):

        def changes(task, change=change):
            row = db.scoped.get_one(Entry, "old")
            row.cents = 1
            task.step("save", change, db.scoped, row)

        assert "commit within the step's function" in error_of(changes), change


def test_an_outer_step_answers_for_its_change_that_an_inner_step_flushes(db, error_of):
    def outer(task):
        add(db.scoped)
        task.step("inner", db.scoped.flush)

    assert "step 'outer'" in error_of(lambda task: task.step("outer", outer, task))


def test_a_step_does_not_flush_a_half_built_object(db, error_of):
    def builds(task):
        db.scoped.add(line := Line())
        line.text = task.step("name", str, "fee")
        db.scoped.commit()

    assert (error_of(builds), db.column(Line.text)) == ("", ["fee"])


def test_a_cursor_in_an_except_block_is_refused_beside_uncommitted_rows(db, error_of):
    def saves_its_place(task):
        try:
            flush(db.scoped)
            raise OSError("the next row")
        except OSError:
            task.cursor = 1
            raise

    assert "set it after the commit" in error_of(saves_its_place)
