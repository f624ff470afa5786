"""A session that the application keeps from a scoped session carries no change into the next task."""

import asyncio
from functools import cache

import pytest
from sqlalchemy import insert, inspect, select
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine

from chronosd.handlers.outcome import Failed, Succeeded
from chronosd.testing import run_async
from tests.daemon.frameworks.orm.test_scoped_sessions import (
    as_async,
    as_sync,
    decline,
    with_default_pool,
)
from tests.support.apps.ledger_models import Entry


def check_that_nothing_carries_over(db, kept, error_of):
    db.insert("account", 50)
    changes = [
        lambda: kept().add(Entry(name="debit")),
        lambda: kept().execute(insert(Entry).values(name="debit")),
        lambda: setattr(kept().get_one(Entry, "account"), "cents", 0),
    ]
    for change in changes:
        assert "declined" in error_of(lambda task, change=change: (change(), decline()))
        assert error_of(lambda task: kept().commit()) == ""
        assert "uncommitted changes" in error_of(lambda task, change=change: bool(change()))
        assert error_of(lambda task: kept().commit()) == ""
    assert error_of(lambda task: [kept().add(Entry(name="fee")), kept().commit()]) == ""
    assert (db.names(), db.column(Entry.cents)) == (["account", "fee"], [0, 50])


@pytest.mark.parametrize("form", [as_sync, as_async])
def test_a_session_that_a_task_has_cached_is_rolled_back(db, error_of, form):
    check_that_nothing_carries_over(db, cache(db.scoped), lambda job: error_of(form(job)))


@pytest.mark.parametrize("form", [as_sync, as_async])
def test_a_session_from_the_imports_is_rolled_back_and_keeps_its_rows(db, in_worker, form):
    db.insert("fee")
    session, errors_of = db.scoped(), in_worker(1)
    row = session.get_one(Entry, "fee")
    assert "declined" in errors_of(form(lambda task: (session.delete(row), decline())))[0]
    assert errors_of(form(lambda task: session.commit())) == [""]
    assert (inspect(row).persistent, db.names()) == (True, ["fee"])


@pytest.mark.parametrize("form", [as_sync, as_async])
@pytest.mark.parametrize("deletes", [False, True], ids=["an assignment", "a deletion"])
def test_a_change_that_sends_no_sql_in_an_open_transaction_is_rolled_back(db, in_worker, form, deletes):
    db.insert("account", 50)
    session, errors_of = db.scoped(), in_worker(1)
    row = session.get_one(Entry, "account")
    assert row.lines == []

    def fails(task):
        session.delete(row) if deletes else setattr(row, "cents", 0)
        decline()

    assert "declined" in errors_of(form(fails))[0]
    assert (errors_of(form(lambda task: session.commit())), db.column(Entry.cents)) == ([""], [50])


def test_a_call_that_fails_without_using_a_kept_session_leaves_it_alone(db):
    kept = cache(db.scoped)

    async def creates(task):
        kept()

    async def goes_on(task):
        await asyncio.to_thread(kept().add, Entry(name="fee"))
        with pytest.raises(RuntimeError):
            await asyncio.to_thread(decline)
        await asyncio.to_thread(kept().commit)

    assert with_default_pool(creates) + with_default_pool(goes_on) == [Succeeded()] * 2
    assert db.names() == ["fee"]


def test_a_kept_session_is_rolled_back_when_a_call_in_the_thread_pool_fails(db):
    kept = cache(db.scoped)

    async def creates(task):
        await asyncio.to_thread(kept)

    async def goes_on(task):
        with pytest.raises(RuntimeError):
            await asyncio.to_thread(lambda: (kept().add(Entry(name="debit")), decline()))
        await asyncio.to_thread(lambda: (kept().add(Entry(name="fee")), kept().commit()))

    assert with_default_pool(creates) + with_default_pool(goes_on) == [Succeeded()] * 2
    assert db.names() == ["fee"]


def test_a_kept_async_session_is_rolled_back(db):
    async def main():
        engine = create_async_engine(db.async_url)
        kept = cache(async_scoped_session(async_sessionmaker(engine), asyncio.current_task))

        async def fails(task):
            await kept().execute(insert(Entry).values(name="debit"))
            decline()

        async def commits(task):
            await kept().commit()

        found = [type(await run_async(job)) for job in (commits, fails, commits)]
        await engine.dispose()
        return found

    assert (asyncio.run(main()), db.names()) == ([Succeeded, Failed, Succeeded], [])


# -- concurrent attempts in one transaction -----------------------------------------------------------


def meanwhile(kept, other):
    """Two handlers: the first adds a row to a kept session, and commits it once the second has ended."""
    has_added, has_ended = asyncio.Event(), asyncio.Event()

    async def saves(task):
        kept().add(Entry(name="fee"))
        has_added.set()
        await has_ended.wait()
        kept().commit()

    async def interferes(task):
        await has_added.wait()
        asyncio.current_task().add_done_callback(lambda _: has_ended.set())
        other()

    return saves, interferes


def test_an_attempt_cannot_commit_once_another_s_failure_has_rolled_back_its_changes(db, in_worker):
    kept, errors_of = cache(db.scoped), in_worker(2)
    for _ in ("the first attempt has created the session", "an earlier one has"):
        lost, declined = errors_of(*meanwhile(kept, lambda: (kept().add(Entry(name="debit")), decline())))
        assert ("changes may be lost" in lost, "declined" in declined) == (True, True)
    assert (errors_of(as_async(lambda task: kept().commit())), db.names()) == ([""], [])


@pytest.mark.parametrize("fails", [False, True], ids=["a reader succeeds", "an outsider fails"])
def test_other_endings_leave_an_attempt_s_changes_alone(db, in_worker, fails):
    kept, errors_of = cache(db.scoped), in_worker(2)
    assert errors_of(as_async(lambda task: kept())) == [""]
    saved, other = errors_of(*meanwhile(kept, decline if fails else lambda: kept().scalar(select(1))))
    assert (saved, bool(other), db.names()) == ("", fails, ["fee"])


def test_the_end_of_the_attempt_that_has_created_the_session_leaves_another_s_changes_alone(db, in_worker):
    kept, exists = cache(db.scoped), asyncio.Event()
    saves, reads = meanwhile(kept, lambda: None)

    async def creates(task):
        kept()
        exists.set()
        await reads(task)

    async def joins(task):
        await exists.wait()
        await saves(task)

    assert (in_worker(2)(creates, joins), db.names()) == (["", ""], ["fee"])
