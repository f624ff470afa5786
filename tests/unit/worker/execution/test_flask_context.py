"""Attempts in a process that has left a Flask application context pushed, with Flask-SQLAlchemy."""

import asyncio
import sqlite3
import threading
from typing import Annotated

import pytest
from pydantic import AfterValidator

from chronosd import Task
from chronosd.handlers.outcome import Failed, Rejected, Succeeded
from chronosd.ipc.board import Board
from chronosd.worker.execution.run import Cancelled
from tests.support.rigs.executor import SLOTS, Rig
from tests.support.waiting import LONG_S

pytestmark = pytest.mark.frameworks


class Shop:
    """An application with one table, and the errors that its teardown function has been given."""

    def __init__(self, folder):
        import flask
        from flask_sqlalchemy import SQLAlchemy

        self.g, self.app = flask.g, flask.Flask("shop")
        self.app.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{folder}/db"
        self.db = db = SQLAlchemy(self.app)

        class Order(db.Model):
            name = db.Column(db.String, primary_key=True)

        self.Order, self.torn_down = Order, []
        self.app.teardown_appcontext(self.torn_down.append)
        self.board = Board.create(folder / "board", SLOTS, consumer="c", queues=["q"])

    def run(self, test, prepare=lambda: None):
        """Runs ``test(rig)`` with a pushed context. Returns the names of the committed orders."""

        async def main():
            with self.app.app_context():
                self.db.create_all()
                prepare()
                try:
                    await test(Rig(self.board))
                    assert self.db.engine.pool.checkedout() == 0
                    return sorted(order.name for order in self.Order.query)
                finally:
                    self.db.session.remove()
                    self.db.engine.dispose()
                    self.app.teardown_appcontext_funcs.clear()

        return asyncio.run(main())


@pytest.fixture
def shop(tmp_path):
    shop = Shop(tmp_path)
    yield shop
    shop.board.close()


def in_thread(func):
    return func


def on_loop(func):
    async def handler(task):
        return func(task)

    return handler


def in_thread_of_loop(func):
    async def handler(task):
        return await asyncio.to_thread(func, task)

    return handler


@pytest.mark.parametrize("handler_of", [in_thread, in_thread_of_loop])
def test_a_task_does_not_commit_the_row_that_another_rolls_back(shop, handler_of):
    added, committed = threading.Event(), threading.Event()

    def roll_back(task):
        shop.db.session.add(shop.Order(name="rolled back"))
        added.set()
        assert committed.wait(LONG_S)
        shop.db.session.rollback()

    def commit(task):
        assert added.wait(LONG_S)
        shop.db.session.add(shop.Order(name="committed"))
        shop.db.session.commit()
        committed.set()

    async def test(rig):
        runs = [rig.run(handler_of(roll_back)), rig.run(handler_of(commit))]
        assert [await rig.outcome(run) for run in runs] == [Succeeded(None)] * 2

    assert shop.run(test) == ["committed"]


@pytest.mark.parametrize("handler_of", [in_thread, on_loop])
def test_each_attempt_begins_with_what_g_holds_and_ends_with_a_teardown(shop, handler_of):
    error = ValueError("no")

    def count(task):
        shop.g.count += 1
        return shop.g.count

    def fail(task):
        shop.db.session.add(shop.Order(name="failed"))
        shop.db.session.flush()
        raise error

    async def test(rig):
        assert [await rig.of(handler_of(count)) for _ in range(2)] == [Succeeded(b"8")] * 2
        assert isinstance(await rig.of(handler_of(fail)), Failed)
        assert shop.torn_down == [None, None, error]

    assert shop.run(test, lambda: setattr(shop.g, "count", 7)) == []


def test_a_teardown_closes_the_connection_of_its_attempt_but_not_that_of_the_import(shop):
    opened = []

    @shop.app.teardown_appcontext
    def close(error):
        assert shop.g.tenant == "acme"
        for name in ("shared", "own"):
            if connection := shop.g.pop(name, None):
                connection.close()

    def prepare():
        shop.g.tenant, shop.g.shared = "acme", sqlite3.connect(":memory:")

    async def query(task):
        shop.g.own = sqlite3.connect(":memory:")
        opened.append(shop.g.own)
        return shop.g.shared.execute("select 1").fetchone()[0]

    async def test(rig):
        assert [await rig.of(query) for _ in range(2)] == [Succeeded(b"1")] * 2
        shop.g.shared.close()
        with pytest.raises(sqlite3.ProgrammingError):
            opened[0].cursor()

    shop.run(test, prepare)


def test_a_failing_teardown_neither_fails_the_task_nor_keeps_its_session(shop):
    @shop.app.teardown_appcontext
    def fail(error):
        raise LookupError

    def query(task):
        return shop.Order.query.count()

    async def test(rig):
        assert await rig.of(query) == Succeeded(b"0")
        assert shop.torn_down == [None]
        with pytest.raises(LookupError), shop.app.app_context():
            pass  # the application's own contexts behave as before

    shop.run(test)


def test_a_context_that_the_handler_leaves_pushed_is_torn_down_too(shop):
    def query_twice(task):
        shop.Order.query.count()
        shop.app.app_context().push()
        shop.Order.query.count()

    async def test(rig):
        assert await rig.of(query_twice) == Succeeded(None)
        assert shop.torn_down == [None, None]

    shop.run(test)


def test_a_validator_has_the_session_of_its_handler(shop):
    def add_order(name):
        if shop.db.session.get(shop.Order, name):
            raise ValueError("exists")
        shop.db.session.add(shop.Order(name=name))
        return name

    def commit(task: Task[Annotated[str, AfterValidator(add_order)]]):
        shop.db.session.commit()

    async def test(rig):
        assert await rig.of(commit, payload=b'"ada"') == Succeeded(None)
        assert isinstance(await rig.of(commit, payload=b'"ada"'), Rejected)
        assert len(shop.torn_down) == 2

    assert shop.run(test) == ["ada"]


def test_the_context_of_a_cancelled_task_lasts_until_its_thread_returns(shop):
    cancelled, may_return = asyncio.Event(), threading.Event()

    async def test(rig):
        loop, started = asyncio.get_running_loop(), asyncio.Event()

        def query():
            loop.call_soon_threadsafe(started.set)
            assert may_return.wait(LONG_S)
            shop.Order.query.count()

        async def handler(task):
            try:
                await asyncio.to_thread(query)
            finally:
                cancelled.set()

        run = rig.run(handler)
        await started.wait()
        rig.executor.cancel(run, Cancelled.TIMEOUT)
        await cancelled.wait()
        early = list(shop.torn_down)
        may_return.set()
        assert isinstance(await rig.outcome(run), Failed)
        assert (early, list(map(type, shop.torn_down))) == ([], [asyncio.CancelledError])

    shop.run(test)
