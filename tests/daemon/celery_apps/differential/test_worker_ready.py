"""What tasks get of the state that ``worker_ready`` leaves: its values, but never a shared connection."""

import pytest

slow = pytest.mark.slow

MODELS = """
model, models = None, []

@signals.worker_ready.connect
def assign(**_):
    global model
    model = "assigned"
    note("ready")

@signals.worker_ready.connect
def append(**_):
    models.append("appended")
    note("ready")

@app.task
def predict():
    return [model, models]
"""


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"threads": 2}, id="threads"),
        pytest.param({"threads": 2, "preload": False}, id="no-preload", marks=slow),
        pytest.param({"settings": {"worker_pool": "solo"}}, id="solo", marks=slow),
    ],
)
def test_without_prefork_tasks_see_what_was_loaded(deploy, options):
    one = deploy(MODELS, **options).start()
    assert one.script("found = outcome(predict.delay())[1]") == ["assigned", ["appended"]]
    assert len(one.ledger.entries("ready")) == 2


def test_with_prefork_tasks_see_nothing_of_what_was_loaded(deploy):
    one = deploy(MODELS, workers=2).start()
    assert one.script("found = outcome(predict.delay())[1]") == [None, []]
    assert len(one.ledger.entries("ready")) == 2


QUERIES = """
from sqlalchemy import create_engine, orm, text

engine = create_engine(app.conf.shop_database)
session = orm.scoped_session(orm.sessionmaker(engine))

def query(number):
    with engine.connect() as connection:
        return connection.scalar(text(f"select {number}"))

@app.task
def row(number):
    try:
        note("server", text=session.scalar(text("select pg_backend_pid()")))
        return query(number)
    finally:
        session.remove()

@signals.worker_ready.connect
def ready(**_):
    note("server", text=session.scalar(text("select pg_backend_pid()")))
"""


@pytest.mark.databases
def test_after_a_query_in_worker_ready_each_task_gets_its_own_row(database_url, deploy):
    one = deploy(f"{QUERIES}    query(1)\n", workers=2, settings={"shop_database": database_url}).start()
    rows = one.script("found = [outcome(result)[1] for result in [row.delay(n) for n in range(200)]]")
    assert rows == list(range(200))
    users = {(entry.note, entry.pid) for entry in one.ledger.entries("server")}
    assert len(users) == len(dict(users)), "two processes have used one connection"
