import inspect
from contextlib import ExitStack

import pytest
from sqlalchemy import create_engine, insert, select
from sqlalchemy.orm import scoped_session, sessionmaker

from chronosd import TaskFailed, Worker, current_task, handler
from chronosd.handlers import libraries
from chronosd.testing import run
from tests.support.apps.ledger_models import Base, Entry
from tests.support.apps.outboxes import url_of
from tests.support.servers.databases import database
from tests.support.waiting import LONG_S


class Db:
    """An empty database with the tables of `Base`, and a `scoped_session` for it."""

    def __init__(self, server):
        sync, aio = ("pysqlite", "aiosqlite") if server.kind == "sqlite" else ("psycopg", "asyncpg")
        self.url, self.async_url = url_of(server, sync), url_of(server, aio)
        self.engine = create_engine(self.url)
        self.scoped = scoped_session(sessionmaker(self.engine))

    def insert(self, name, cents=0):
        with self.engine.begin() as connection:
            connection.execute(insert(Entry).values(name=name, cents=cents))

    def column(self, column):
        with self.engine.connect() as connection:
            return sorted(connection.scalars(select(column)))

    def names(self):
        return self.column(Entry.name)


@pytest.fixture(scope="package")
def sqlite():
    with database("sqlite") as opened:
        yield opened


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.databases)])
def db(request):
    libraries.watch()
    db = Db(request.getfixturevalue(request.param))
    Base.metadata.create_all(db.engine)
    yield db
    db.scoped.remove()
    Base.metadata.drop_all(db.engine)
    db.engine.dispose()


_jobs = []


@handler("orm:sync", retention="1h", max_retry=0)
def call_job(number: int) -> None:
    _jobs[number](current_task())


@handler("orm:async", retention="1h", max_retry=0)
async def await_job(number: int) -> None:
    await _jobs[number](current_task())


@pytest.fixture
def in_worker(db, client, namespace):
    """Starts a worker, and returns a function that runs handlers in it at once and returns their errors."""

    def enqueue(job):
        _jobs.append(job)
        return (await_job if inspect.iscoroutinefunction(job) else call_job).enqueue(len(_jobs) - 1)

    def error_of(enqueued):
        try:
            enqueued.result(timeout=LONG_S)
        except TaskFailed as failure:
            return str(failure)
        return ""

    def start(concurrency):
        url = client.core.settings.url
        stack.enter_context(
            Worker([call_job, await_job], redis=url, namespace=namespace, concurrency=concurrency)
        )
        return lambda *jobs: [error_of(enqueued) for enqueued in list(map(enqueue, jobs))]

    with ExitStack() as stack:
        yield start
    _jobs.clear()


@pytest.fixture(params=["worker", "inline"])
def error_of(request, db):
    """A function that runs a handler, inline or in a worker with one thread, and returns its error."""
    if request.param == "inline":
        return lambda job: getattr(run(job), "error", "")
    errors_of = request.getfixturevalue("in_worker")(1)
    return lambda job: errors_of(job)[0]
