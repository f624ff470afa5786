"""With ``declarations``, a task that is enqueued by name gets the options that its kind declares."""

from __future__ import annotations

import asyncio
import json
import math
import sqlite3
import uuid
from contextlib import closing, contextmanager
from datetime import date, timedelta
from time import monotonic

import pytest

from chronosd import (
    AsyncClient,
    BrokerError,
    Chain,
    Client,
    DuplicateTask,
    Group,
    InvalidTask,
    Kind,
    Worker,
    handler,
)
from chronosd.broker.admin.kinds import (
    KEPT_S,
    Publication,
    PublishedKind,
    published_kinds,
)
from chronosd.client import catalog
from chronosd.client.catalog import describe
from chronosd.client.outbox import draft_of_row
from chronosd.contrib.outbox import Outbox
from chronosd.handlers.kind import declarations
from chronosd.testing import RecordingClient
from tests.support.apps.application import own_application  # noqa: F401 - a fixture
from tests.support.waiting import LONG_S, PROMPT_S, wait_until

PAYMENT = {"amount": 5, "account": "acme"}
TENANT = uuid.uuid4()


@pytest.fixture
def client_url(redis_url):
    return redis_url


@contextmanager
def imported():
    before = len(declarations)

    @handler("pay", queue="ledger", key=TENANT, max_retry=0, unique="1h", retention=timedelta(hours=1))
    def pay(account: str, amount: int, currency: str = "EUR") -> None: ...

    @handler("book", queue="ledger", key=lambda day: day.isoformat(), priority=5)
    def book(day: date) -> None: ...

    Kind("mail", queue="mail", discard=True).handler(lambda task: None)
    try:
        yield pay, declarations[before:]
    finally:
        del declarations[before:]


@pytest.fixture
def pay():
    """The handlers are imported."""
    with imported() as (function, _):
        yield function


@pytest.fixture
def published(runner, ns):
    """A worker has published the handlers, and this process has not imported them."""
    with imported() as (function, declared):
        runner.run(Publication(ns, ["ledger"], {one.kind.name: describe(one) for one in declared}).store())
    return function


@pytest.fixture(params=["pay", "published"])
def function(request):
    return request.getfixturevalue(request.param)


@pytest.fixture
def applying(redis_url, namespace):
    with Client(redis_url, namespace=namespace, timeout=LONG_S, declarations=True) as client:
        yield client


@pytest.fixture
def database():
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute("CREATE TABLE chronosd_outbox (created_at, task_id, kind, args, options)")
        yield connection


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]


def test_a_name_gets_the_declared_options_and_shares_the_lock_of_its_function(function, applying, redis, ns):
    info = applying.enqueue("pay", PAYMENT)
    assert (info.queue, info.max_retry, info.retention) == ("ledger", 0, 3600)
    stored = redis.hmget(ns.queue("ledger").task(info.id), "key", "defaults")
    assert stored == [str(TENANT).encode(), b"currency"]
    with pytest.raises(DuplicateTask):
        applying.enqueue(function.bind("acme", 5))
    with pytest.raises(DuplicateTask):
        applying.enqueue("pay", PAYMENT | {"currency": "EUR"})


def test_the_options_of_the_call_override_the_declared_ones(function, applying):
    infos = [applying.enqueue("pay", PAYMENT, queue="other", unique=False) for _ in range(2)]
    assert [(info.queue, info.max_retry) for info in infos] == [("other", 0)] * 2


def test_each_form_of_enqueue_many_gets_them(function, applying):
    infos = applying.enqueue_many(
        [
            ("pay", PAYMENT),
            ["pay", PAYMENT | {"amount": 6}],
            ("mail", 1),
            ("mail", 2, {"delay": 5}),
            ("mail",),
        ]
    )
    assert [info.queue for info in infos] == ["ledger", "ledger", "mail", "mail", "mail"]


def test_concurrent_async_calls_get_them_with_one_read_and_keep_their_order(published, redis_url, redis, ns):
    async def enqueue():
        async with AsyncClient(redis_url, namespace=ns.prefix, timeout=LONG_S, declarations=True) as client:
            return await asyncio.gather(*(client.enqueue("mail", n, key="k") for n in range(50)))

    def reads():
        return redis.info("commandstats")["cmdstat_hgetall"]["calls"]

    before = reads()
    infos = asyncio.run(enqueue())
    assert reads() == before + 1
    stream = [fields[b"task_id"].decode() for _, fields in redis.xrange(ns.queue("mail").stream)]
    assert stream == [info.id for info in infos]


def test_a_workflow_gets_them_when_it_is_enqueued(function, applying, client, redis, ns):
    members = Group().add("pay", PAYMENT, unique=False).add(function.bind("b", 1), unique=False, queue="own")
    group = members.on_complete("mail", allow_failures=True)
    chain = Chain().then("pay", PAYMENT, unique=False).then_group(group)
    info = applying.enqueue_chain(chain)
    assert [task.queue for task in applying.workflow(info.id).tasks] == ["ledger", "ledger", "own", "mail"]
    key, plan = redis.hmget(ns.queue("ledger").task(info.first.id), "key", "plan")
    assert key == str(TENANT).encode()
    assert b"allow_failures" in plan
    nested = Group().add_chain(Chain().then("pay", PAYMENT, unique=False))
    assert applying.enqueue_group(nested).members[0].queue == "ledger"
    assert client.enqueue_chain(chain).first.queue == "default", "the caller's chain is unchanged"


def test_a_workflow_rejects_declared_options_that_it_cannot_have(function, applying):
    with pytest.raises(InvalidTask, match=r"task 2 of the chain: unique: .* pass unique=False"):
        applying.enqueue_chain(Chain().then("other").then("pay", PAYMENT))
    with pytest.raises(InvalidTask, match="member 1 of the group: discard"):
        applying.enqueue_group(Group().add("mail"))


def test_without_the_setting_a_workflow_is_warned_of_too(pay, client, caplog):
    client.enqueue_chain(Chain().then("other").then("mail"))
    (warning,) = warnings_in(caplog)
    assert warning.startswith("kind 'mail' declares queue 'mail', discard")


def test_a_stored_schedule_gets_them(function, applying, redis, ns):
    applying.schedule("monthly", "pay", PAYMENT, cron="0 0 1 * *")
    assert str(TENANT).encode() in redis.hget(ns.queue("ledger").timetable, "monthly")


def test_an_outbox_row_has_them_and_the_relay_adds_none(function, applying, client, database):
    row = Outbox(applying).add(database, "pay", PAYMENT).row
    options = json.loads(row.options)
    assert (options["queue"], options["key"], options["unique"]) == ("ledger", str(TENANT), 3600)
    assert json.loads(Outbox(applying).add(database, "mail").row.options)["discard"] is True
    assert draft_of_row(Outbox(client).add(database, "pay", PAYMENT).row).new.lock_ms == 0


def test_an_async_outbox_reads_them_too(published, redis_url, namespace, database):
    async def add():
        async with AsyncClient(redis_url, namespace=namespace, timeout=LONG_S, declarations=True) as client:
            return await Outbox(client).aadd(database, "pay", PAYMENT)

    assert asyncio.run(add()).queue == "ledger"


def test_an_outbox_takes_a_task_while_redis_is_down_and_warns_once(tmp_path, database, caplog):
    with Client(f"unix://{tmp_path}/none", declarations=True, timeout=LONG_S) as client:
        assert [Outbox(client).add(database, "pay", PAYMENT).queue for _ in range(2)] == ["default"] * 2
    (warning,) = warnings_in(caplog)
    assert "without their declared options" in warning


@pytest.mark.parametrize("had_read", [False, True])
def test_an_outbox_does_not_wait_for_a_silent_server_again(
    published, had_read, proxy, ns, database, monkeypatch
):
    """If it waited for the client's timeout of an hour, the test would time out."""
    monkeypatch.setattr(catalog, "FRESH_S", -1)
    with Client(proxy.url, namespace=ns.prefix, timeout="1h", declarations=True) as client:
        proxy.mode = "pass" if had_read else "refuse"
        first = Outbox(client).add(database, "pay", PAYMENT)
        proxy.mode = "mute"
        assert Outbox(client).add(database, "pay", PAYMENT).queue == first.queue
    assert first.queue == ("ledger" if had_read else "default")


def test_a_call_after_an_outage_of_the_outbox_reads_them_at_once(published, proxy, ns, database):
    with Client(proxy.url, namespace=ns.prefix, timeout=LONG_S, declarations=True) as client:
        proxy.mode = "refuse"
        Outbox(client).add(database, "pay", PAYMENT)
        proxy.mode = "pass"
        assert client.enqueue("pay", PAYMENT).queue == "ledger"


def test_a_call_before_any_publication_gets_one_warning(applying, caplog):
    assert [applying.enqueue("pay", PAYMENT).queue for _ in range(2)] == ["default"] * 2
    assert warnings_in(caplog) == [
        "kind 'pay' gets no declared options, because no worker has published any yet"
    ]


def test_a_client_that_has_found_no_publication_soon_looks_again(applying, request, monkeypatch):
    monkeypatch.setattr(catalog, "FRESH_S", 3600)
    assert applying.enqueue("pay", PAYMENT).queue == "default"
    request.getfixturevalue("published")
    wait_until(lambda: applying.enqueue("pay", PAYMENT).queue == "ledger", timeout_s=PROMPT_S)


def test_a_client_that_keeps_finding_no_publication_reads_at_the_usual_interval(applying, monkeypatch):
    began_at, now, reads = math.ceil(monotonic()), 0, []
    monkeypatch.setattr(catalog, "monotonic", lambda: began_at + now)
    monkeypatch.setattr(catalog, "published_kinds", lambda ns: reads.append(now) or published_kinds(ns))
    for now in range(20):  # noqa: B007 - the clock reads it
        applying.enqueue("pay", PAYMENT)
    assert reads == [0, 1, 2, 3, 4, 5, 16]


def test_an_imported_function_validates_the_arguments_and_computes_the_key(pay, applying, redis, ns):
    info = applying.enqueue("book", {"day": "2026-02-03"})
    assert redis.hget(ns.queue("ledger").task(info.id), "key") == b"2026-02-03"
    for args, problem in (
        ({"day": "soon"}, "do not match"),
        ({"day": "2026-02-03", "x": 1}, "no parameter 'x'"),
    ):
        with pytest.raises(InvalidTask, match=f"^book: .*{problem}"):
            applying.enqueue("book", args)


def test_a_published_key_function_makes_the_call_pass_a_key(published, applying):
    with pytest.raises(InvalidTask, match="book: key: its handler computes it"):
        applying.enqueue("book", {"day": "2026-02-03"})
    assert [applying.enqueue("book", {}, key=key).queue for key in ("k", False)] == ["ledger"] * 2


def test_without_the_setting_a_call_that_loses_options_is_warned_of_once(pay, client, caplog):
    client.enqueue("mail", queue="mail", discard=False)
    assert [client.enqueue("pay", PAYMENT, max_retry=1).queue for _ in range(2)] == ["default"] * 2
    (warning,) = warnings_in(caplog)
    assert warning.startswith("kind 'pay' declares queue 'ledger', key, unique, retention, which")


@pytest.mark.parametrize("setting", [None, False])
def test_a_client_that_does_not_apply_them_reads_nothing(published, setting, redis_url, redis, ns, caplog):
    before = redis.info("commandstats")["cmdstat_hgetall"]["calls"]
    with Client(redis_url, namespace=ns.prefix, timeout=LONG_S, declarations=setting) as client:
        assert client.enqueue("pay", PAYMENT).queue == client.enqueue_many([("pay", 1)])[0].queue == "default"
    assert redis.info("commandstats")["cmdstat_hgetall"]["calls"] == before
    assert not warnings_in(caplog)


def test_false_ignores_them_silently(pay, caplog):
    assert RecordingClient(declarations=False).enqueue("pay", PAYMENT).queue == "default"
    assert not warnings_in(caplog)


def test_an_unknown_kind_gets_one_warning_with_a_suggestion(published, applying, caplog):
    applying.enqueue_many([("pai", 1), ("pai", 2)])
    (warning,) = warnings_in(caplog)
    assert "no daemon has announced a handler for kind 'pai'" in warning
    assert warning.endswith("if the handler is new, reload or restart the daemon")
    assert "'pay'" in warning


def test_a_recording_client_records_them(pay):
    client = RecordingClient(declarations=True)
    client.enqueue("pay", PAYMENT)
    (task,) = client.enqueued
    assert (task.queue, task.key, task.args) == ("ledger", str(TENANT), PAYMENT)
    with pytest.raises(DuplicateTask):
        client.enqueue(pay.bind("acme", 5))


def test_clients_take_the_setting_from_the_file(pay, tmp_path, redis_url, namespace):
    path = tmp_path / "chronos.yaml"
    keys = {"redis": redis_url, "namespace": namespace, "queues": ["ledger"], "handlers": ["tasks"]}
    path.write_text(json.dumps(keys | {"declarations": True}))
    for sort in (Client, RecordingClient):
        with sort.from_config(path, timeout=LONG_S) as client:
            assert client.enqueue("pay", PAYMENT).queue == "ledger"


def test_a_client_follows_changes_and_keeps_what_redis_loses(
    published, applying, runner, redis, ns, monkeypatch
):
    monkeypatch.setattr(catalog, "FRESH_S", -1)
    assert applying.enqueue("mail").queue == "mail"
    runner.run(Publication(ns, ["other"], {"mail": PublishedKind({"queue": "post", "of_later": 1})}).store())
    assert applying.enqueue("mail").queue == "post"
    redis.delete(ns.kinds)
    assert applying.enqueue("mail").queue == "post"
    redis.set(ns.kinds, "no hash")
    assert applying.enqueue("mail").queue == "post"


def test_nothing_is_enqueued_if_they_have_never_been_read(published, applying, redis, ns):
    redis.set(ns.kinds, "no hash")
    with pytest.raises(BrokerError, match="could not read the declarations"):
        applying.enqueue("pay", PAYMENT)
    assert not redis.exists(ns.queue("default").stream)


@pytest.mark.usefixtures("own_application")
def test_a_new_worker_replaces_what_its_predecessor_has_just_published(redis_url, runner, ns):
    def published_options():
        return [kind.options for kind in runner.run(published_kinds(ns)).values()]

    for retries in (1, 2):
        declarations.clear()

        @handler("pay", max_retry=retries)
        def pay() -> None: ...

        with Worker([pay], redis=redis_url, namespace=ns.prefix):
            wait_until(lambda retries=retries: published_options() == [{"max_retry": retries}])


def test_publishing_deletes_old_entries_and_damaged_ones_are_skipped(runner, redis, ns):
    now, entry = (
        redis.time()[0],
        json.dumps({"kept": {"options": {}, "computed": [], "parameters": None, "defaults": {}}}),
    )
    redis.hset(
        ns.kinds, mapping={"old": f"{now - KEPT_S - 9} {entry}", "kept": f"{now - KEPT_S + 900} {entry}"}
    )
    redis.hset(ns.kinds, "damaged", f'{now} {{"x": 1}}')
    runner.run(Publication(ns, ["a"], {"new": PublishedKind()}).store())
    assert not redis.hexists(ns.kinds, "old")
    assert runner.run(published_kinds(ns)).keys() == {"kept", "new"}
