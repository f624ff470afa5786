"""The daemon enqueues what applications have written into their databases."""

import os
import re
import signal
import sqlite3
from collections.abc import Callable
from contextlib import closing

from chronosd import Client
from chronosd.contrib.outbox import Outbox
from tests.support.apps.outboxes import Shop
from tests.support.daemons.daemon import Daemon
from tests.support.interfaces.scrape import address, scrape, total
from tests.support.processes import paused
from tests.support.queues.queue_view import QueueView
from tests.support.servers.plain_client import connect
from tests.support.servers.replication import replicated
from tests.support.waiting import LONG_S, wait_until

HANDLERS = """
import os, sqlite3, pathlib

def connect():
    pathlib.Path("connected").write_text(str(os.getpid()))
    return sqlite3.connect("shop.db")
"""


def test_a_daemon_enqueues_from_the_outbox_and_goes_on_after_the_death_of_its_worker(
    daemon: Callable[..., Daemon], client: Client, redis, namespace
) -> None:
    one = daemon(handlers=HANDLERS, workers=2, outbox={"connect": "handlers:connect", "every": "100ms"})
    shop = Shop(one.directory / "shop.db", client)
    first = shop.add("count", {})
    one.start()
    wait_until(lambda: one.ledger.ends() == {first: 1})
    QueueView(redis, namespace).wait_finished()  # otherwise the kill may repeat it

    connected = one.directory / "connected"
    worker = int(connected.read_text())
    connected.unlink()
    os.kill(worker, signal.SIGKILL)
    wait_until(connected.exists)
    second = shop.add("count", {})
    young = shop.add("count", {}, age_s=-60)
    wait_until(lambda: one.ledger.ends() == {first: 1, second: 1})
    wait_until(lambda: shop.task_ids() == [young], what="the row is deleted after its task is enqueued")
    shop.close()


def test_status_and_doctor_say_what_waits_in_the_outbox_and_what_cannot_be_enqueued(
    daemon: Callable[..., Daemon], client: Client
) -> None:
    one = daemon(handlers=HANDLERS, outbox={"connect": "handlers:connect", "every": "100ms"}).start()
    wait_until(lambda: "no such table" in (one.ask("status")["outbox"] or {}).get("error", ""))
    assert "no such table: chronosd_outbox" in one.run_command("doctor").stdout

    shop = Shop(one.directory / "shop.db", client)
    client.enqueue("count", {}, task_id="nightly", delay="1h")
    shop.add("count", {}, task_id="nightly")
    shop.add("count", {}, age_s=-60)
    wait_until(lambda: one.ask("status")["outbox"]["refused"])
    (line,) = [text for text in one.run_command("status").stdout.splitlines() if text.startswith("outbox")]
    assert re.search(r"checked \S+ ago, the oldest row is \S+ old, 1 refused", line)
    done = one.run_command("doctor")
    assert done.returncode == 1
    assert "1 task in the outbox cannot be enqueued" in done.stdout
    assert "seq 1, count: task id 'nightly' is in use" in done.stdout
    shop.close()


def test_a_database_that_does_not_answer_delays_neither_tasks_nor_the_end(
    daemon: Callable[..., Daemon], client: Client
) -> None:
    """Its thread is left behind."""
    source = """
        import pathlib, time

        def connect():
            pathlib.Path("connected").touch()
            time.sleep(600)
    """
    one = daemon(handlers=source, outbox={"connect": "handlers:connect"}).start()
    wait_until((one.directory / "connected").exists)
    task = client.enqueue("count", {})
    wait_until(lambda: one.ledger.ends() == {task.id: 1})
    assert "the database has not responded yet" in one.run_command("doctor").stdout
    one.send(signal.SIGTERM)
    assert one.wait() == 0
    assert "worker did not stop in time" not in one.log_tail(1000)


def test_the_age_of_the_oldest_row_is_exported_also_while_redis_is_down(daemon, client, fresh_server):
    outbox = {"connect": "handlers:connect", "every": "100ms"}
    one = daemon(handlers=HANDLERS, outbox=outbox, http={"listen": "127.0.0.1:0"}, redis_url=fresh_server.url)
    shop = Shop(one.directory / "shop.db", client)
    where = address(one.start())

    def gauge(name):
        return total(scrape(where), f"chronos_outbox_{name}")

    for _ in range(2):
        shop.add("count", {}, task_id="nightly", delay="1h")
    wait_until(
        lambda: (gauge("up"), gauge("refused_rows"), gauge("oldest_row_age_seconds")) == (1, 1, 0),
    )
    fresh_server.kill()
    shop.add("count", {}, age_s=600)
    wait_until(lambda: 600 <= gauge("oldest_row_age_seconds") < 700 and not gauge("up"))
    shop.close()


def test_with_confirm_a_row_stays_until_the_replica_has_the_task_that_the_application_sent(
    daemon, tmp_path, namespace
):
    """The relay finds a receipt and stores nothing, and WAIT covers only the writes of its own connection."""
    with (
        replicated(tmp_path) as (primary, replica),
        Client(primary.url, namespace=namespace, timeout=LONG_S) as client,
    ):
        one = daemon(
            handlers=HANDLERS,
            workers=1,
            outbox={"connect": "handlers:connect", "every": "100ms"},
            redis_url=primary.url,
            config={"redis": {"url": primary.url, "confirm": {"replicas": 1}}},
        )
        shop, outbox = Shop(one.directory / "shop.db", client), Outbox(client)
        one.start()
        with paused(replica.pid), closing(sqlite3.connect(one.directory / "shop.db")) as connection:
            task = outbox.add(connection, "count", delay="1h")
            connection.execute("UPDATE chronosd_outbox SET created_at = created_at - 11")
            outbox.send([task])  # before the commit, so that the relay is second
            connection.commit()
            wait_until(lambda: one.log_records("outbox failed"), what="an unconfirmed pass")
            assert shop.task_ids() == [task.id]
        wait_until(lambda: not shop.task_ids(), what="the confirmed pass")
        with connect(replica.url) as redis:
            assert redis.zscore(f"{namespace}:{{default}}:scheduled", task.id)
        shop.close()
        assert one.stop() == 0
