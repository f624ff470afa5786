"""Tasks in a table of the application's database: written with its transaction, sent after it, each once."""

import asyncio
import json
import sqlite3
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel

from chronosd import (
    AsyncClient,
    BrokerRefused,
    BrokerUnavailable,
    Client,
    Inspector,
    InvalidTask,
    Kind,
    State,
)
from chronosd.broker.admin.kinds import Publication, PublishedKind
from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.client.catalog import Catalog
from chronosd.client.draft import DEFAULT_TIMEOUT_S
from chronosd.client.outbox.relay import Relay
from chronosd.client.outbox.table import DDL
from chronosd.contrib.outbox import Outbox
from chronosd.testing import AsyncRecordingClient, RecordingClient
from tests.support.manual.documents import SERVER, blocks, execute
from tests.support.queues.bench import Bench
from tests.support.waiting import LONG_S, wait_until


class Database:
    """An SQLite file with the table, and a relay that sends rows at once."""

    def __init__(self, path: Path, client: Client) -> None:
        self.path = path
        self.client = client
        self.outbox = Outbox(client)
        self.connection = self.connect()
        self.connection.execute(DDL["sqlite"])
        self.relay = Relay(client, self.connect, after_s=-1)

    def connect(self) -> sqlite3.Connection:
        return sqlite3.connect(self.path)

    def add(self, kind: Any, *args: Any, **options: Any) -> Any:
        with self.connection:
            return self.outbox.add(self.connection.cursor(), kind, *args, **options)

    def rows(self, what: str = "task_id") -> list[Any]:
        return [
            value for (value,) in self.connection.execute(f"SELECT {what} FROM chronosd_outbox ORDER BY seq")
        ]


@pytest.fixture
def database(tmp_path: Path, client: Client) -> Iterator[Database]:
    one = Database(tmp_path / "shop.db", client)
    yield one
    one.relay.close()
    one.connection.close()


def ids(inspector: Inspector, queue: str = "q") -> list[str]:
    return [task.id for task in inspector.list_tasks(queue, "pending").tasks]


def test_a_task_is_enqueued_if_its_transaction_is_committed_and_only_then(
    database: Database, inspector: Inspector
) -> None:
    task = database.add("ship", {"order": 1}, queue="q")
    database.outbox.add(database.connection.cursor(), "ship", {"order": 2}, queue="q")
    database.connection.rollback()
    passed = database.relay.run_once()
    assert passed is not None
    assert (passed.deleted, passed.sent, passed.oldest_at) == (1, 1, None)
    assert ids(inspector) == [task.id]
    assert database.rows() == []


@pytest.mark.parametrize("first", ["application", "relay"])
def test_application_and_relay_enqueue_a_task_once_whoever_is_first(
    database: Database, inspector: Inspector, first: str
) -> None:
    task = database.add("ship", {"order": 1}, queue="q")
    if first == "application":
        database.outbox.send([task])
    passed = database.relay.run_once()
    database.outbox.send([task])
    assert ids(inspector) == [task.id]
    assert passed is not None
    assert (passed.deleted, passed.sent) == (1, first == "relay")


def test_a_task_that_has_ended_is_not_enqueued_again(
    database: Database, inspector: Inspector, bench: Bench
) -> None:
    """The task was gone when the relay came, so nothing but the receipt could tell that it had run."""
    task = database.add("ship", queue="q")
    database.outbox.send([task])
    inspector.delete_task(task.id, "q")
    database.relay.run_once()
    assert ids(inspector) == []


def test_a_receipt_lives_for_seven_days_and_for_ten_minutes_once_its_row_is_deleted(
    database: Database, bench: Bench, namespace: str
) -> None:
    task = database.add("ship", queue="q")
    key = f"{namespace}:{{q}}:sent:{task.id}"
    database.outbox.send([task])
    assert 7 * 86_400 - 60 < bench.redis.ttl(key) <= 7 * 86_400
    database.relay.run_once()
    assert 540 < bench.redis.ttl(key) <= 600


def test_an_id_of_ones_own_can_be_used_again(database: Database, inspector: Inspector) -> None:
    """The receipt has another name than the task: else "nightly" would run once a week."""
    for _ in range(2):
        database.outbox.send([database.add("report", queue="q", task_id="nightly")])
        assert ids(inspector) == ["nightly"]
        inspector.delete_task("nightly", "q")
        database.relay.run_once()
        assert ids(inspector) == []


def test_the_relay_sends_a_task_as_the_application_would_have_sent_it(
    database: Database, inspector: Inspector, bench: Bench
) -> None:
    """Also the order of a model's fields, on which the key of its unique lock depends."""

    class Report(BaseModel):
        month: str
        author: str

    def stored(task_id: str) -> dict[bytes, bytes]:
        found = bench.redis.hgetall(bench.queue.task(task_id))
        inspector.delete_task(task_id, "q")
        return found | {b"msg": found[b"msg"].replace(task_id.encode(), b""), b"enqueued_at": b""}

    kind = Kind("report:build", Report, queue="q", max_retry=3, retention="1h", discard=True, unique="1m")
    args = Report(month="2026-02", author="<Ada> & Bob \u2028 é")
    trace = f"00-{'a' * 32}-{'b' * 16}-01"
    enqueued = stored(database.client.enqueue(kind, args, trace=trace).id)
    relayed = database.add(kind, args, trace=trace)
    database.relay.run_once()
    assert stored(relayed.id) == enqueued


def test_the_relay_finds_a_duplicate_whose_keys_have_another_order(database, inspector):
    first = database.client.enqueue("ship", {"a": 2, "b": 1}, queue="q", unique="1h")
    database.add("ship", {"b": 1, "a": 2}, queue="q", unique="1h")
    database.relay.run_once()
    assert (ids(inspector), database.rows()) == ([first.id], [])


def test_the_relay_takes_the_lock_that_a_call_would_take(database, bench):
    """chronos-go and earlier versions look under that key alone."""
    args = {"b": 1, "a": 2}
    database.client.enqueue("ship", args, queue="q", unique="1h")
    pattern = f"{bench.namespace.prefix}:{{q}}:unique:*"
    locks = set(bench.redis.keys(pattern))
    bench.redis.delete(*locks)
    database.add("ship", args, queue="q", unique="1h")
    database.relay.run_once()
    assert set(bench.redis.keys(pattern)) == locks


def test_a_delay_counts_from_the_transaction(database: Database, bench: Bench) -> None:
    task = database.add("ship", queue="q", delay="1h")
    assert task.state is State.SCHEDULED
    database.relay.run_once()
    due_at = bench.redis.zscore(bench.queue.scheduled, task.id)
    assert due_at == pytest.approx(task.row.created_at + 3600, abs=0.01)


def test_what_enqueue_refuses_is_refused_while_there_is_something_to_roll_back(database: Database) -> None:
    with pytest.raises(InvalidTask):
        database.add("ship", {"price": float("nan")})
    with pytest.raises(InvalidTask):
        database.add("ship", max_retry="many")
    assert database.rows() == []


def test_a_row_that_cannot_be_enqueued_holds_up_no_other(
    database: Database, inspector: Inspector, bench: Bench
) -> None:
    """A duplicate is deleted, as its enqueue call would have been refused; the others keep their error. What
    Redis refuses for now is tried again."""
    database.client.enqueue("ship", {"order": 1}, queue="q", unique="1h")
    database.client.enqueue("report", queue="q", task_id="nightly")
    bench.redis.set(f"{database.client.namespace}:{{broken}}:stream", "no stream")
    refused = database.add("mail", queue="broken")
    database.add("ship", {"order": 1}, queue="q", unique="1h")
    conflicting = database.add("report", queue="q", task_id="nightly")
    with database.connection:
        database.connection.execute(
            "INSERT INTO chronosd_outbox (created_at, task_id, kind, args, options)"
            " VALUES (0, 'x', 'ship', '{', '{}')"
        )
    good = database.add("ship", {"order": 2}, queue="q")
    for _ in range(2):
        passed = database.relay.run_once()
        assert passed is not None
        assert (passed.oldest_at, passed.refused) == (refused.row.created_at, 2)
        assert "WRONGTYPE" in passed.postponed
    assert ids(inspector)[2:] == [good.id]
    assert database.rows() == [refused.id, conflicting.id, "x"]
    assert [error and error.partition(":")[0] for error in database.rows("error")] == [
        None,
        "task id 'nightly' is in use in queue 'q' by an unfinished task",
        "options",
    ]


def test_long_arguments_are_read_a_few_at_a_time(
    database: Database, inspector: Inspector, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After an outage 500 rows of 1 MiB each would have filled the memory of the worker."""
    sizes: list[int] = []
    send = database.relay._send
    monkeypatch.setattr(
        database.relay, "_send", lambda rows, *more: sizes.append(len(rows)) or send(rows, *more)
    )
    for length in (*[1_000_000] * 6, *[10] * 6):
        database.add("ship", "x" * length, queue="q")
    database.relay.run_once()
    assert sizes == [4, 8]
    assert len(ids(inspector)) == 12


@pytest.mark.parametrize(
    ("args", "options"),
    [
        ("{", '{"namespace": "n"}'),
        ("{}", "[]"),
        ("{}", '{"namespace": 5}'),
        ("{}", '{"namespace": []}'),
        ("{}", '{"namespace": "n", "queue": {"a": "\\u0000"}}'),
        ("{}", '{"namespace": "n", "max_retry": "3"}'),
        ("[" * 100_000, '{"namespace": "n"}'),
        (b"\xff", b"\xff"),
        (5, 5),
    ],
)
def test_a_row_that_another_program_has_written_wrongly_keeps_its_error(
    database: Database, inspector: Inspector, args: Any, options: Any
) -> None:
    with database.connection:
        database.connection.execute(
            "INSERT INTO chronosd_outbox (created_at, task_id, kind, args, options)"
            " VALUES (0, 'x', 'ship', ?, ?)",
            (args, options),
        )
    good = database.add("ship", queue="q")
    passed = database.relay.run_once()
    assert passed is not None
    assert (passed.deleted, passed.refused) == (1, 1)
    assert ids(inspector) == [good.id]
    assert database.rows("error")[0]


@pytest.mark.parametrize("created_at", ["yesterday", b"\xff", float("inf"), 1e15])
def test_a_row_with_a_wrong_time_is_sent_and_does_not_end_the_relay(
    database: Database, inspector: Inspector, created_at: Any
) -> None:
    """It was never sent; and its time, reported as the oldest, ended the thread that sends all others."""
    task = database.add("ship", queue="q")
    with database.connection:
        database.connection.execute("UPDATE chronosd_outbox SET created_at = ?", (created_at,))
    stopped = database.relay.run_once(lambda: True)
    assert stopped is not None
    assert isinstance(stopped.oldest_at, float | None)
    database.relay.run_once()
    assert ids(inspector) == [task.id]


def test_a_duplicate_is_not_enqueued_later_when_the_other_task_has_ended(
    database: Database, inspector: Inspector, caplog: pytest.LogCaptureFixture
) -> None:
    first = database.client.enqueue("ship", queue="q", unique="1h")
    second = database.add("ship", queue="q", unique="1h")
    database.outbox.send([second])
    assert f"task {second.id} was not enqueued" in caplog.text
    inspector.delete_task(first.id, "q")
    (reason,) = database.relay.run_once().duplicates
    assert first.id in reason, "the application may never have got its reply"
    assert (ids(inspector), database.rows()) == ([], [])


@pytest.mark.parametrize("first", ["application", "relay"])
def test_a_task_whose_id_was_in_use_is_enqueued_only_if_its_error_is_cleared(database, inspector, first):
    tasks = [database.add("ship", number, queue="q", task_id="order-7") for number in (1, 2)]
    if first == "application":
        database.outbox.send(tasks)
    else:
        database.relay.run_once()
    inspector.delete_task("order-7", "q")
    database.relay.run_once()
    database.outbox.send(tasks)
    assert ids(inspector) == []
    (error,) = database.rows("error")
    assert "task id 'order-7' is in use" in error

    with database.connection:
        database.connection.execute("UPDATE chronosd_outbox SET error = NULL")
    database.relay.run_once()
    assert (inspector.show_task("q", "order-7").args, database.rows()) == (2, [])


@pytest.mark.parametrize("make", [Client, AsyncClient])
def test_either_client_sends_from_sync_and_async_code(database, inspector, bench_url, namespace, make):
    client = make(bench_url, namespace=namespace, timeout=30)
    outbox = Outbox(client)
    tasks = [outbox.add(database.connection, "ship", queue="q") for _ in range(3)]
    database.connection.commit()

    async def main():
        await outbox.asend(tasks[:2])
        assert len(ids(inspector)) == 2
        outbox.send(tasks)
        await asyncio.to_thread(wait_until, lambda: len(ids(inspector)) == 3)

    outbox.send(tasks[:1])
    assert len(ids(inspector)) == 1
    asyncio.run(main())
    assert database.relay.run_once().sent == 0
    assert ids(inspector) == [task.id for task in tasks]
    if make is Client:
        client.close()


def test_asend_raises_nothing_without_redis(database, tmp_path, caplog):
    outbox = Outbox(AsyncClient(f"unix://{tmp_path}/none", timeout=0.1))
    asyncio.run(outbox.asend([outbox.add(database.connection, "ship")]))
    assert "could not send 1 task to Redis; a daemon will" in caplog.text


@pytest.mark.parametrize("make", [RecordingClient, AsyncRecordingClient])
def test_a_recording_client_records_and_runs_a_task_once_when_it_is_sent(database, make):
    ran = []
    client = make(inline=True, handlers={"ship": lambda task: ran.append(task.id)})
    outbox = Outbox(client)
    tasks = [outbox.add(database.connection, "ship", {"order": number}, delay="1h") for number in (1, 2)]
    assert client.enqueued == []
    outbox.send(tasks[:1])
    assert ran == [tasks[0].id]
    asyncio.run(outbox.asend(tasks))
    assert ran == [task.id for task in tasks]
    assert [(one.args, one.delay) for one in client.enqueued] == [({"order": 1}, "1h"), ({"order": 2}, "1h")]


def test_a_task_goes_to_the_namespace_of_its_client(
    database: Database, inspector: Inspector, bench_url: str, namespace: str
) -> None:
    """One table may serve several daemons; else the application and the relay of another daemon would both
    have enqueued the task."""
    with Client(bench_url, namespace=f"{namespace}:other", timeout=LONG_S) as other:
        task = database.add("ship", queue="q")
        relay = Relay(other, database.connect, after_s=-1)
        relay.run_once()
        relay.close()
    assert ids(inspector) == [task.id]


def test_without_redis_the_application_goes_on_and_the_relay_sends_its_tasks_later(
    fresh_server: EmbeddedServer, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with (
        Client(fresh_server.url, timeout=LONG_S) as client,
        Inspector(fresh_server.url, timeout=LONG_S) as inspector,
    ):
        database = Database(tmp_path / "shop.db", client)
        fresh_server.kill()
        tasks = [database.add("ship", {"order": number}, queue="q") for number in range(20)]
        for task in tasks:
            database.outbox.send([task])
        assert "to Redis; a daemon will" in caplog.text
        with pytest.raises(BrokerUnavailable):
            database.relay.run_once()
        assert len(database.rows()) == 20
        assert database.relay.backlog.oldest_at == tasks[0].row.created_at
        fresh_server.start()
        database.relay.run_once()
        assert ids(inspector) == [task.id for task in tasks]
        database.relay.close()
        database.connection.close()


def test_a_refused_login_ends_the_pass_and_is_not_tried_for_all_rows(
    database: Database, redis_url: str, namespace: str
) -> None:
    """Each second the relay read the whole table, and logged in once for every 500 rows of it."""
    tasks = [database.add("ship", {"order": n}, queue="q").id for n in range(3)]
    with Client(
        f"{redis_url}?username=unknown&password=secret", namespace=namespace, timeout=LONG_S
    ) as refused:
        relay = Relay(refused, database.connect, after_s=-1)
        with pytest.raises(BrokerRefused, match="WRONGPASS"):
            relay.run_once()
    assert database.rows() == tasks
    assert database.rows("error") == [None] * 3


def test_a_database_without_the_table_is_named_by_the_error_of_its_driver(
    client: Client, tmp_path: Path
) -> None:
    relay = Relay(client, lambda: sqlite3.connect(tmp_path / "empty.db"))
    with pytest.raises(sqlite3.OperationalError, match="no such table: chronosd_outbox"):
        relay.run_once()


def test_the_example_for_sqlalchemy_in_the_manual_works(
    bench_url: str, namespace: str, inspector: Inspector
) -> None:
    from sqlalchemy import Column, Integer, MetaData, Table, create_engine, text

    metadata = MetaData()
    orders = Table("orders", metadata, Column("id", Integer))
    engine = create_engine("sqlite://")
    metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(text(DDL["sqlite"]))
    (example,) = [block for block in blocks("transactions", "python") if "engine.begin" in block]
    names = {"engine": engine, "orders": orders}
    execute(example.replace(SERVER, f'"{bench_url}", namespace="{namespace}"'), names)
    assert ids(inspector, "default") == [names["task"].id]
    relay = Relay(names["outbox"]._client, engine.raw_connection, after_s=-1)
    passed = relay.run_once()
    assert passed is not None
    assert (passed.deleted, passed.sent) == (1, 0)
    relay.close()
    engine.dispose()


def test_the_async_example_in_the_manual_works(database, bench_url, namespace, inspector):
    from sqlalchemy import column, table
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    database.connection.execute("CREATE TABLE orders (id integer)")
    (example,) = [block for block in blocks("transactions", "python") if "aadd" in block]
    names = {"orders": table("orders", column("id"))}
    execute(example.replace(SERVER, f'"{bench_url}", namespace="{namespace}", timeout=30'), names)

    async def main():
        engine = create_async_engine(f"sqlite+aiosqlite:///{database.path}")
        await names["place_order"](AsyncSession(engine))
        await engine.dispose()

    asyncio.run(main())
    (task_id,) = database.rows()
    assert ids(inspector, "default") == [task_id]


def test_a_row_has_the_key_and_priority_of_its_call_and_the_instant_at_which_it_expires(database, bench):
    kind = Kind("ship", queue="q", key=lambda args: args["shop"], priority=5)
    task = database.add(kind, {"shop": "a"}, expires=timedelta(milliseconds=2), delay="1ms")
    expires_at = json.loads(database.rows("options")[0])["expires_at"]
    assert expires_at == pytest.approx(task.row.created_at, abs=0.01)
    wait_until(lambda: time.time() > expires_at)
    assert database.relay.run_once().sent == 1
    stored = bench.hash(task.id)
    assert (stored["key"], stored["priority"], int(stored["expires_at"]) / 1000) == ("a", "5", expires_at)


def test_debounced_rows_are_merged_with_each_other_and_with_calls(database, client, bench):
    direct = client.enqueue("ship", {"b": 1, "a": 2}, queue="q", debounce="1h")
    tasks = [database.add("ship", {"b": 1, "a": 2}, queue="q", debounce="1h") for _ in range(2)]
    database.outbox.send(tasks[:1])
    passed = database.relay.run_once()
    assert (passed.deleted, passed.sent, list(bench.look().hashes)) == (2, 1, [direct.id])


@pytest.mark.parametrize("expires", [None, "1h"])
def test_a_late_row_does_not_make_a_later_debounced_call_expire(database, client, bench, expires):
    database.add("ship", queue="q", debounce=0, expires="1ms")
    later = client.enqueue("ship", queue="q", debounce=0, expires=expires)
    before = bench.hash(later.id)
    assert database.relay.run_once().sent == 1
    assert bench.look().hashes == {later.id: before}


def test_a_debounce_key_is_refused_before_a_row_is_written(database):
    with pytest.raises(InvalidTask, match="debounce_key: not supported in an outbox"):
        database.add(Kind("ship", debounce="5s", debounce_key="a"))
    assert database.rows() == []


def test_a_row_with_an_unknown_option_waits_for_a_newer_relay(database):
    database.add("ship", queue="q")
    with database.connection:
        database.connection.execute("UPDATE chronosd_outbox SET options = json_set(options, '$.colour', 1)")
    database.add("ship", queue="q")
    passed = database.relay.run_once()
    assert (passed.deleted, passed.refused, database.rows("error")) == (1, 0, [None])
    assert passed.postponed.startswith("seq 1, ship: unknown option 'colour'")


def test_a_new_relay_sends_the_rows_that_an_old_one_has_refused_for_an_unknown_option(database, inspector):
    keyed, _ = database.add("ship", queue="q", key="a"), database.add("ship", queue="q")
    old = "options: must be a JSON object with a namespace (unknown option 'key'; did you mean 'at'?)"
    with database.connection:
        database.connection.executemany(
            "UPDATE chronosd_outbox SET error = ? WHERE seq = ?", [(old, 1), ("task id in use", 2)]
        )
    database.relay.run_once()
    assert (ids(inspector), database.rows("error")) == ([keyed.id], ["task id in use"])


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({}, ("payments", 0, 3600, 1)),
        ({"queue": "q", "max_retry": 3, "retention": 0, "unique": False}, ("q", 3, 0, 2)),
    ],
)
def test_the_relay_applies_the_declared_options_that_an_outage_has_hidden(
    database: Database, inspector: Inspector, ns: Any, given: dict[str, Any], expected: Any
) -> None:
    declared = PublishedKind({"queue": "payments", "max_retry": 0, "retention": 3600, "unique": 3600})
    database.client.core.dispatcher.runner.run(Publication(ns, ["payments"], {"charge": declared}).store())
    with (
        Client("redis://127.0.0.1:1", namespace=ns.prefix, timeout=DEFAULT_TIMEOUT_S) as down,
        database.connection as connection,
    ):
        tasks = [Outbox(down).add(connection, "charge", {"order": 1}, **given) for _ in range(2)]
    database.outbox.send(tasks)  # Redis is back, but these drafts lack the options
    database.relay.run_once()
    stored = inspector.show_task(expected[0], tasks[0].id).message
    assert (stored.queue, stored.max_retry, stored.retention, len(ids(inspector, stored.queue))) == expected
    assert (ids(inspector, "default"), database.rows()) == ([], [])


def test_the_first_read_of_declarations_within_a_transaction_is_brief(ns: Any) -> None:
    attempt = next(Catalog(ns, 1024, True).read(60, for_outbox=True))
    assert attempt.timeout_s <= 0.5
