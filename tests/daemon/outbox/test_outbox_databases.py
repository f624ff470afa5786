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


def test_relays_that_work_at_the_same_time_neither_wait_for_nor_overtake_each_other(
    shop: Database, redis_url: str, namespace: str, redis
) -> None:
    """On MariaDB one waited for the rows of the other, until an error after 50 s: to delete 500 rows it read
    the whole table."""
    with Client(redis_url, namespace=namespace, timeout=LONG_S) as client:
        outbox, connection = Outbox(client), shop.connect()
        cursor = connection.cursor()
        tasks = [
            outbox.add(cursor, "order:ship", {"order": number, "customer": "Zoë \u2028 <ada>"}, key="ada")
            for number in range(1000)
        ]
        connection.commit()
        passes = []

        class Meeting(Relay):
            """Has its first rows when another relay comes."""

            def _send(self, *args: object) -> object:
                if not passes:
                    other = Relay(client, shop.connect, after_s=-60)
                    passes.append(other.run_once())
                    other.close()
                    tasks.append(outbox.add(cursor, "order:ship"))  # nor does the application wait
                    connection.commit()
                return super()._send(*args)

        started_at = time.monotonic()
        first = Meeting(client, shop.connect, after_s=-60)
        passes += [first.run_once(), first.run_once()]
        first.close()
        connection.close()
        assert time.monotonic() - started_at < 30
        assert [one.sent for one in passes] == [1000, 0, 1]
        assert enqueued(redis, namespace, "default") == [task.id for task in tasks]


def enqueued(redis, namespace, queue):
    entries = redis.xrange(Namespace(namespace).queue(queue).stream)
    return [fields[b"task_id"].decode() for _, fields in entries]


def test_after_a_refusal_the_later_rows_of_its_queue_wait_for_the_next_pass(shop, fresh_server, namespace):
    class Freeing(Relay):
        """Finds the server full only with its first rows."""

        def _send(self, *args):
            try:
                return super()._send(*args)
            finally:
                redis.config_set("maxmemory", 0)

    with (
        Client(fresh_server.url, namespace=namespace, timeout=LONG_S) as client,
        connect_redis(fresh_server.url) as redis,
        closing(shop.connect()) as connection,
        closing(Freeing(client, shop.connect, after_s=-60)) as relay,
    ):
        outbox, cursor = Outbox(client), connection.cursor()
        ordered = [outbox.add(cursor, "post", number, key="ada").id for number in range(510)]
        other = outbox.add(cursor, "mail", queue="mail")
        connection.commit()
        redis.config_set("maxmemory", 1)
        assert "queue default" in relay.run_once().postponed
        assert [enqueued(redis, namespace, queue) for queue in ("default", "mail")] == [[], [other.id]]
        relay.run_once()
        assert enqueued(redis, namespace, "default") == ordered


def test_a_row_from_a_host_whose_clock_is_ahead_is_not_overtaken(shop, client, redis, namespace):
    with closing(shop.connect()) as connection, closing(Relay(client, shop.connect, after_s=3600)) as relay:
        cursor = connection.cursor()
        first, second, _ = (Outbox(client).add(cursor, "post", key="ada").id for _ in range(3))
        cursor.execute(f"UPDATE chronosd_outbox SET created_at = 0 WHERE task_id = '{second}'")
        connection.commit()
        relay.run_once()
        cursor.execute("DELETE FROM chronosd_outbox")
        connection.commit()
    assert enqueued(redis, namespace, "default") == [first, second]


def test_the_text_of_the_relays_queries_does_not_vary(shop: Database, client: Client) -> None:
    """A tracer names a query after its text."""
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
    assert any(query.endswith("READ COMMITTED") for query in second) is (shop.kind != "sqlite")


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
from chronosd.contrib.django.transactions.outbox_databases import databases

call_command("migrate", verbosity=0)
client = Client(sys.argv[2], namespace=sys.argv[3], timeout=20, declarations=False)
with transaction.atomic():
    for _ in range(600):
        enqueue_on_commit(client, "order:ship", {"discount": "100 %"})
relay = Relay(client, databases()["default"], after_s=-60)
passed = relay.run_once()
print(passed.deleted, passed.sent, relay._has_isolation_levels)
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
