"""A daemon's worker removes SQLAlchemy's `scoped_session` after each attempt."""

import pytest

from chronosd import State
from tests.support.waiting import LONG_S, wait_until

THREADS = 20
DB = """
from sqlalchemy import create_engine
from sqlalchemy.orm import scoped_session, sessionmaker

engine = create_engine("sqlite:///app.db", pool_timeout={pool_timeout_s})
Session = scoped_session(sessionmaker(engine))
"""
TASKS = f"""
import threading
from sqlalchemy import event, text
from chronosd import handler
from db import Session, engine

together = threading.Barrier({THREADS})
queried_in, returned_in = [], []

@event.listens_for(engine, "checkin")
def note_return(*_):
    returned_in.append(threading.get_ident())

@handler("query", retention="1h", max_retry=0)
def query(fails: bool):
    together.wait({LONG_S})  # each task gets a thread of its own, as in a backlog
    Session.execute(text("SELECT 1")).all()
    queried_in.append(threading.get_ident())
    if fails:
        raise ValueError("after the query")

@handler("probe", retention="1h")
async def probe():
    return engine.pool.checkedout(), sorted(queried_in), sorted(returned_in)
"""


def start(project):
    app = project("celery-porting", ["handlers: [tasks]\nqueues: [default]\n"])
    app.append("db.py", DB.format(pool_timeout_s=LONG_S))
    app.append("tasks.py", TASKS)
    app.daemon.start()


def run_queries(client, *, fails=False):
    """The errors of the tasks that have failed, once all have ended."""
    tasks = [client.enqueue("query", {"fails": fails}, retention="1h", max_retry=0) for _ in range(THREADS)]
    wait_until(lambda: all(client.status(task).done for task in tasks))
    return [status.error for status in map(client.status, tasks) if status.state is not State.COMPLETED]


def probe(client):
    """The number of connections in use, the threads that have queried, and those that have returned one."""
    return client.result(client.enqueue("probe", retention="1h"), timeout=LONG_S)


@pytest.mark.parametrize("fails", [False, True])
def test_each_thread_returns_its_connection(project, client, fails):
    start(project)
    assert run_queries(client, fails=fails) == ["ValueError: after the query"] * (THREADS if fails else 0)
    in_use, queried_in, returned_in = probe(client)
    assert (in_use, len(set(queried_in))) == (0, THREADS)
    assert returned_in == queried_in
