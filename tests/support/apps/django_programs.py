"""Runs programs that enqueue inside ``atomic``, in a Django project with two databases."""

import textwrap

import pytest

from tests.support.processes import OF_THE_SESSION
from tests.support.servers.databases import database

PRELUDE = """
import logging, sys
import django; django.setup()
from asgiref.sync import async_to_sync
from django.db import DatabaseError, connection, connections, transaction
from django.db.transaction import atomic
from unittest import TestCase
from chronosd import *
from chronosd import headers
from chronosd.client.outbox.table import DDL, INDEX

raises = TestCase().assertRaisesRegex
logged = []
logging.getLogger("chronosd.client").addFilter(lambda record: logged.append(record.getMessage()))
client = Client(sys.argv[1], namespace=sys.argv[2], timeout=60)
inspector = Inspector.sharing(client)
connect(client)
DOWN = "redis://127.0.0.1:1"

@handler("ship")
def ship(name): ...

def sent(state="pending"):
    tasks = inspector.list_tasks("default", state).tasks
    return [inspector.show_task("default", task.id).args["name"] for task in tasks]

def sql(statement, alias="default"):
    with connections[alias].cursor() as cursor:
        cursor.execute(statement)
        return cursor.description and cursor.fetchall()

def rows(alias="default"):
    return len(sql("SELECT seq FROM chronosd_outbox", alias))

for alias in connections:
    sql("DROP TABLE IF EXISTS chronosd_outbox", alias)
for alias in sys.argv[3].split():
    sql(DDL[connections[alias].vendor], alias)
    if index := INDEX.get(connections[alias].vendor):
        sql(index, alias)
inspector.queue_stats("default")
"""


ORDERED = """
from chronosd.broker.key_limits import KeyLimit, KeyLimits
from chronosd.broker.tasks.index import store_key_limits

limits = KeyLimits(KeyLimit(ordered=True))
queue = client.core.namespace.queue("default")
client.core.dispatcher.runner.run(store_key_limits(queue, limits, may_replace=True))
"""


@pytest.fixture(scope="module")
def postgresql():
    with database("postgresql") as server:
        OF_THE_SESSION.add(server.pid)
        yield (
            'DATABASES["default"] = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres",'
            f' "USER": "shop", "HOST": {server.folder!r}}}'
        )
        OF_THE_SESSION.discard(server.pid)


@pytest.fixture(scope="module")
def mysql():
    with database("mysql") as server:
        OF_THE_SESSION.add(server.pid)
        yield (
            'import pymysql; pymysql.install_as_MySQLdb(); DATABASES["default"] = {"NAME": "shop",'
            f' "ENGINE": "django.db.backends.mysql", "USER": "root", "HOST": "{server.folder}/socket",'
            ' "OPTIONS": {"ssl_disabled": True}}'
        )
        OF_THE_SESSION.discard(server.pid)


@pytest.fixture
def vendor():
    return "sqlite"


on_postgresql = pytest.param("postgresql", marks=pytest.mark.databases)
on_mysql = pytest.param("mysql", marks=pytest.mark.databases)
on_all = pytest.mark.parametrize("vendor", ["sqlite", on_postgresql, on_mysql])
with_and_without_rows = pytest.mark.parametrize("outboxes", ["default", ""])
on_both = pytest.mark.parametrize("vendor", ["sqlite", on_postgresql])


@pytest.fixture
def run(request, python, vendor, redis_url, namespace, tmp_path):
    """Runs a program with further settings. The databases in ``outboxes`` have the outbox table."""

    def run(program, settings="", outboxes="default"):
        server = request.getfixturevalue(vendor) if vendor != "sqlite" else ""
        with (tmp_path / "settings.py").open("a") as file:
            print(server, textwrap.dedent(settings), sep="\n", file=file)
        return python("-c", PRELUDE + textwrap.dedent(program), redis_url, namespace, outboxes)

    return run
