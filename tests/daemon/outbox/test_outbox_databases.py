"""The outbox on real databases: no order without its task, no task without its order, none twice."""

import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing

import pytest

from chronosd import Client
from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.broker.keys import Namespace
from chronosd.client.outbox.relay import Relay
from chronosd.client.outbox.table import DDL
from chronosd.contrib.outbox import Outbox
from tests.support.daemons.daemon import ROOT
from tests.support.processes import OF_THE_SESSION
from tests.support.servers.databases import Database, database
from tests.support.servers.plain_client import connect as connect_redis
from tests.support.waiting import LONG_S, wait_until

SERVERS = [pytest.param(kind, marks=pytest.mark.databases) for kind in ("postgresql", "mysql")]


@pytest.fixture(scope="module", params=["sqlite", *SERVERS])
def shop(request: pytest.FixtureRequest) -> Iterator[Database]:
    """A database with an empty outbox."""
    with database(request.param) as one:
        OF_THE_SESSION.add(one.pid)
        connection = one.connect()
        connection.cursor().execute(DDL[one.kind])
        connection.commit()
        connection.close()
        yield one
        OF_THE_SESSION.discard(one.pid)


def test_relays_that_work_at_the_same_time_do_not_wait_for_each_other(
    shop: Database, redis_url: str, namespace: str
) -> None:
    """On MariaDB one waited for the rows of the other, until an error after 50 s: to delete 500 rows it read
    the whole table."""
    with Client(redis_url, namespace=namespace, timeout=LONG_S) as client:
        outbox, connection = Outbox(client), shop.connect()
        cursor = connection.cursor()
        for number in range(1000):
            outbox.add(cursor, "order:ship", {"order": number, "customer": "Zoë \u2028 <ada>"})
        connection.commit()
        passes = []

        class Meeting(Relay):
            """Has its first rows when another relay comes."""

            def _send(self, rows: list[object]) -> object:
                if not passes:
                    other = Relay(client, shop.connect, after_s=-60)
                    passes.append(other.run_once())
                    other.close()
                    outbox.add(cursor, "order:ship")  # nor does the application wait
                    connection.commit()
                return super()._send(rows)

        started_at = time.monotonic()
        first = Meeting(client, shop.connect, after_s=-60)
        passes.append(first.run_once())
        first.close()
        connection.close()
        assert time.monotonic() - started_at < 30
        assert sum(one.sent for one in passes) == 1001
        shared = [500, 501] if shop.kind != "sqlite" else [1000, 501]
        assert [one.deleted for one in passes] == shared


def test_the_text_of_the_relays_queries_does_not_vary_and_rows_are_still_locked(
    shop: Database, client: Client
) -> None:
    """A tracer names a query after its text. The relay would take an error for a lack of SKIP LOCKED."""
    queries: list[str] = []

    class Traced:
        def __init__(self, wrapped):
            self._wrapped = wrapped

        def __getattr__(self, name):
            return getattr(self._wrapped, name)

        def cursor(self):
            return Traced(self._wrapped.cursor())

        def execute(self, query, *values):
            self._wrapped.execute(query, *values)
            queries.append(query)

    def queries_of_a_pass() -> list[str]:
        queries.clear()
        Outbox(client).add(connection.cursor(), "order:ship")
        connection.commit()
        assert relay.run_once().sent == 1
        return queries.copy()

    relay = Relay(client, lambda: Traced(shop.connect()), after_s=-60)
    with closing(shop.connect()) as connection, closing(relay):
        relay.run_once()
        first, second = queries_of_a_pass(), queries_of_a_pass()
    assert first == second
    assert any(query.endswith("FOR UPDATE SKIP LOCKED") for query in second) is (shop.kind != "sqlite")


DJANGO = """
import sys
import django
from django.conf import settings

database = {"ENGINE": "django.db.backends.postgresql", "HOST": sys.argv[1], "USER": "shop", "NAME": "shop"}
settings.configure(DATABASES={"default": database}, INSTALLED_APPS=["chronosd.contrib.django"])
django.setup()

from django.core.management import call_command
from django.db import transaction
from chronosd import Client
from chronosd.client.outbox.relay import Relay
from chronosd.contrib.django import enqueue_on_commit
from chronosd.contrib.django.outbox import databases

call_command("migrate", verbosity=0)
client = Client(sys.argv[2], namespace=sys.argv[3], timeout=20, declarations=False)
with transaction.atomic():
    for _ in range(600):
        enqueue_on_commit(client, "order:ship", {"discount": "100 %"})
relay = Relay(client, databases()["default"], after_s=-60)
passed = relay.run_once()
print(passed.deleted, passed.sent, relay._can_skip_locked)
relay.close()
"""


@pytest.mark.parametrize("shop", SERVERS[:1], indirect=True)
def test_the_relay_works_through_the_connections_of_django(
    shop: Database, redis_url: str, namespace: str
) -> None:
    connection = shop.connect()
    connection.autocommit = True
    connection.execute("CREATE DATABASE shop")
    connection.close()
    words = [sys.executable, "-c", DJANGO, shop.folder, redis_url, namespace]
    done = subprocess.run(words, cwd=ROOT, capture_output=True, text=True)
    assert (done.stdout, done.stderr) == ("600 0 True\n", "")


def test_each_order_has_its_task_once_while_writers_relays_and_redis_are_killed(
    shop: Database, fresh_server: EmbeddedServer, namespace: str, outbox_seconds: float
) -> None:
    words = (shop.kind, shop.folder, fresh_server.url, namespace, str(outbox_seconds))
    process = subprocess.Popen(
        [sys.executable, "-m", "tests.support.apps.shop", *words],
        cwd=ROOT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    with connect_redis(fresh_server.url) as redis:
        wait_until(lambda: redis.dbsize() or process.poll(), what="the first task")
    for _ in range(2):
        time.sleep(outbox_seconds / 3)
        fresh_server.kill()
        fresh_server.start()
    out, err = process.communicate(timeout=outbox_seconds + 100)
    assert process.returncode == 0, err

    connection = shop.connect()
    cursor = connection.cursor()
    cursor.execute("SELECT task_id FROM orders")
    orders = {task_id for (task_id,) in cursor.fetchall()}
    cursor.execute("SELECT COUNT(*) FROM chronosd_outbox")
    left = cursor.fetchone()
    connection.close()
    with connect_redis(fresh_server.url) as redis:
        entries = redis.xrange(Namespace(namespace).queue("orders").stream)
    tasks = Counter(fields[b"task_id"].decode() for _, fields in entries)
    twice = sum(count > 1 for count in tasks.values())
    print(f"{shop.kind}: {len(orders)} orders, {out.strip()} processes killed")
    assert orders
    assert (len(orders - tasks.keys()), len(tasks.keys() - orders), twice, left) == (0, 0, 0, (0,))
