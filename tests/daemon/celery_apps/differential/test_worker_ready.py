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
        pytest.param({"settings": {"worker_pool": "solo"}, "flags": ["-P", "solo"]}, id="solo", marks=slow),
    ],
)
def test_without_prefork_tasks_see_what_was_loaded(deploy, options):
    one = deploy(MODELS, **options).start()
    assert one.script("found = outcome(predict.delay())[1]") == ["assigned", ["appended"]]
    assert len(one.ledger.entries("ready")) == 2


def test_with_prefork_tasks_see_at_most_an_assigned_global(deploy):
    one = deploy(MODELS, workers=2).start()
    model = one.differs("some `worker_ready` receivers run early", celery=None, chronosd="assigned")
    assert one.script("found = outcome(predict.delay())[1]") == [model, []]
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
@pytest.mark.parametrize(
    "rest",
    [pytest.param("query(1)", id="late"), pytest.param("global x; x = query(1)", id="early", marks=slow)],
)
def test_after_a_query_in_worker_ready_each_task_gets_its_own_row(database_url, deploy, rest):
    one = deploy(f"{QUERIES}    {rest}\n", workers=2, settings={"shop_database": database_url}).start()
    rows = one.script("found = [outcome(result)[1] for result in [row.delay(n) for n in range(200)]]")
    assert rows == list(range(200))
    users = {(entry.note, entry.pid) for entry in one.ledger.entries("server")}
    assert len(users) == len(dict(users)), "two processes have used one connection"


DJANGO = """
import django
from django.conf import settings
from django.db import connection

database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "shop"}
settings.configure(DATABASES={"default": database | {"HOST": app.conf.shop_host}})
django.setup()

def query(number):
    with connection.cursor() as cursor:
        cursor.execute("select %s", [number])
        return cursor.fetchone()[0]

row = app.task(query)

@signals.worker_ready.connect
def ready(**_):
    global licence
    licence = query(1)
"""


@slow
@pytest.mark.databases
def test_tasks_get_their_own_django_connection_after_an_early_query(database_url, deploy):
    one = deploy(DJANGO, workers=2, settings={"shop_host": database_url.rpartition("=")[2]}).start()
    assert one.script("found = [outcome(result)[1] for result in map(row.delay, range(20))]") == [*range(20)]
