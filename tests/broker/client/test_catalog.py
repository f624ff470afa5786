"""A task that is enqueued by name gets the options that its kind declares."""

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
    BrokerRefused,
    Chain,
    Client,
    DuplicateTask,
    Group,
    InvalidTask,
    Kind,
    State,
    Worker,
    handler,
)
from chronosd.broker.admin.kinds import (
    KEPT_S,
    Publication,
    PublishedKind,
    published_kinds,
)
from chronosd.broker.message import decode
from chronosd.client import catalog
from chronosd.client.catalog import describe
from chronosd.client.outbox.encoding import draft_of_row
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
def ignoring(redis_url, namespace):
    with Client(redis_url, namespace=namespace, timeout=LONG_S, declarations=False) as client:
        yield client


@pytest.fixture
def database():
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute("CREATE TABLE chronosd_outbox (created_at, task_id, kind, args, options)")
        yield connection


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]


def test_a_name_gets_the_declared_options_and_shares_the_lock_of_its_function(function, client, redis, ns):
    info = client.enqueue("pay", PAYMENT)
    assert (info.queue, info.max_retry, info.retention) == ("ledger", 0, 3600)
    key, msg = redis.hmget(ns.queue("ledger").task(info.id), "key", "msg")
    assert (key, decode(msg).payload) == (str(TENANT).encode(), b'{"account":"acme","amount":5}')
    with pytest.raises(DuplicateTask):
        client.enqueue(function.bind("acme", 5))
    with pytest.raises(DuplicateTask):
        client.enqueue("pay", PAYMENT | {"currency": "EUR"})


def test_the_options_of_the_call_override_the_declared_ones(function, client):
    infos = [client.enqueue("pay", PAYMENT, queue="other", unique=False) for _ in range(2)]
    assert [(info.queue, info.max_retry) for info in infos] == [("other", 0)] * 2


def test_each_form_of_enqueue_many_gets_them(function, client):
    infos = client.enqueue_many(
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
        async with AsyncClient(redis_url, namespace=ns.prefix, timeout=LONG_S) as client:
            return await asyncio.gather(*(client.enqueue("mail", n, key="k") for n in range(50)))

    def reads():
        return redis.info("commandstats")["cmdstat_hgetall"]["calls"]

    before = reads()
    infos = asyncio.run(enqueue())
    assert reads() == before + 1
    stream = [fields[b"task_id"].decode() for _, fields in redis.xrange(ns.queue("mail").stream)]
    assert stream == [info.id for info in infos]


def test_a_workflow_gets_them_when_it_is_enqueued(function, client, ignoring, redis, ns):
    members = Group().add("pay", PAYMENT, unique=False).add(function.bind("b", 1), unique=False, queue="own")
    group = members.on_complete("mail", allow_failures=True)
    chain = Chain().then("pay", PAYMENT, unique=False).then_group(group)
    info = client.enqueue_chain(chain)
    assert [task.queue for task in client.workflow(info.id).tasks] == ["ledger", "ledger", "own", "mail"]
    key, plan = redis.hmget(ns.queue("ledger").task(info.first.id), "key", "plan")
    assert key == str(TENANT).encode()
    assert b"allow_failures" in plan
    nested = Group().add_chain(Chain().then("pay", PAYMENT, unique=False))
    assert client.enqueue_group(nested).members[0].queue == "ledger"
    assert ignoring.enqueue_chain(chain).first.queue == "default", "the caller's chain is unchanged"


def test_a_workflow_rejects_declared_options_that_it_cannot_have(function, client):
    with pytest.raises(InvalidTask, match=r"task 2 of the chain: unique: .* pass unique=False"):
        client.enqueue_chain(Chain().then("other").then("pay", PAYMENT))
    with pytest.raises(InvalidTask, match="member 1 of the group: discard"):
        client.enqueue_group(Group().add("mail"))


def test_a_stored_schedule_gets_them(function, client, redis, ns):
    client.schedule("monthly", "pay", PAYMENT, cron="0 0 1 * *")
    assert str(TENANT).encode() in redis.hget(ns.queue("ledger").timetable, "monthly")


def test_an_outbox_row_has_them_and_the_relay_adds_none(function, client, ignoring, database):
    row = Outbox(client).add(database, "pay", PAYMENT).row
    options = json.loads(row.options)
    assert (options["queue"], options["key"], options["unique"]) == ("ledger", str(TENANT), 3600)
    assert json.loads(Outbox(client).add(database, "mail").row.options)["discard"] is True
    assert draft_of_row(Outbox(ignoring).add(database, "pay", PAYMENT).row).new.lock_ms == 0


def test_an_async_outbox_reads_them_too(published, redis_url, namespace, database):
    async def add():
        async with AsyncClient(redis_url, namespace=namespace, timeout=LONG_S) as client:
            return await Outbox(client).aadd(database, "pay", PAYMENT)

    assert asyncio.run(add()).queue == "ledger"


def test_an_outbox_takes_a_task_while_redis_is_down_and_warns_once(tmp_path, database, caplog):
    with Client(f"unix://{tmp_path}/none", timeout=LONG_S) as client:
        assert [Outbox(client).add(database, "pay", PAYMENT).queue for _ in range(2)] == ["default"] * 2
    (warning,) = warnings_in(caplog)
    assert "a daemon will apply them" in warning


@pytest.mark.parametrize("had_read", [False, True])
def test_an_outbox_does_not_wait_for_a_silent_server_again(
    published, had_read, proxy, ns, database, monkeypatch
):
    """If it waited for the client's timeout of an hour, the test would time out."""
    monkeypatch.setattr(catalog, "FRESH_S", -1)
    with Client(proxy.url, namespace=ns.prefix, timeout="1h") as client:
        proxy.mode = "pass" if had_read else "refuse"
        first = Outbox(client).add(database, "pay", PAYMENT)
        proxy.mode = "mute"
        assert Outbox(client).add(database, "pay", PAYMENT).queue == first.queue
    assert first.queue == ("ledger" if had_read else "default")


def test_a_call_after_an_outage_of_the_outbox_reads_them_at_once(published, proxy, ns, database):
    with Client(proxy.url, namespace=ns.prefix, timeout=LONG_S) as client:
        proxy.mode = "refuse"
        Outbox(client).add(database, "pay", PAYMENT)
        proxy.mode = "pass"
        assert client.enqueue("pay", PAYMENT).queue == "ledger"


def test_a_call_before_any_publication_gets_one_warning(client, caplog):
    assert [client.enqueue("pay", PAYMENT).queue for _ in range(2)] == ["default"] * 2
    assert warnings_in(caplog) == [
        "kind 'pay' gets no declared options except max_retry, retention and discard, because no worker has"
        " published any yet"
    ]


def test_a_client_that_has_found_no_publication_soon_looks_again(client, request, monkeypatch):
    monkeypatch.setattr(catalog, "FRESH_S", 3600)
    assert client.enqueue("pay", PAYMENT).queue == "default"
    request.getfixturevalue("published")
    wait_until(lambda: client.enqueue("pay", PAYMENT).queue == "ledger", timeout_s=PROMPT_S)


def test_a_client_that_keeps_finding_no_publication_reads_at_the_usual_interval(client, monkeypatch):
    began_at, now, reads = math.ceil(monotonic()), 0, []
    monkeypatch.setattr(catalog, "monotonic", lambda: began_at + now)
    monkeypatch.setattr(catalog, "published_kinds", lambda ns: reads.append(now) or published_kinds(ns))
    for now in range(20):  # noqa: B007 - the clock reads it
        client.enqueue("pay", PAYMENT)
    assert reads == [0, 1, 2, 3, 4, 5, 16]


def test_an_imported_function_validates_the_arguments_and_computes_the_key(pay, client, redis, ns):
    info = client.enqueue("book", {"day": "2026-02-03"})
    assert redis.hget(ns.queue("ledger").task(info.id), "key") == b"2026-02-03"
    for args, problem in (
        ({"day": "soon"}, "do not match"),
        ({"day": "2026-02-03", "x": 1}, "no parameter 'x'"),
    ):
        with pytest.raises(InvalidTask, match=f"^book: .*{problem}"):
            client.enqueue("book", args)


def test_a_published_key_function_makes_the_call_pass_a_key(published, client):
    with pytest.raises(InvalidTask, match="book: key: its handler computes it"):
        client.enqueue("book", {"day": "2026-02-03"})
    assert [client.enqueue("book", {}, key=key).queue for key in ("k", False)] == ["ledger"] * 2


def test_a_client_that_ignores_them_reads_nothing(published, ignoring, redis, caplog):
    before = redis.info("commandstats")["cmdstat_hgetall"]["calls"]
    assert ignoring.enqueue("pay", PAYMENT).queue == ignoring.enqueue_many([("pay", 1)])[0].queue == "default"
    assert redis.info("commandstats")["cmdstat_hgetall"]["calls"] == before
    assert not warnings_in(caplog)


def test_a_call_of_a_function_or_of_a_kind_reads_nothing(published, client, redis, ns):
    """The adapters for Celery and Django enqueue a `Kind`, and pass all options themselves."""
    redis.set(ns.kinds, "no hash")
    assert client.enqueue(published.bind("acme", 5)).queue == "ledger"
    assert client.enqueue(Kind("pay"), PAYMENT).queue == "default"


def test_a_user_who_may_not_read_them_is_told_both_remedies(published, redis, redis_url, ns):
    url = redis_url.replace("://", f"://{ns.prefix}:secret@")
    redis.execute_command("ACL", "SETUSER", ns.prefix, "on", ">secret", "~*", "+@all", "-hgetall")
    try:
        with Client(url, namespace=ns.prefix, timeout=LONG_S) as client:
            with pytest.raises(BrokerRefused, match=f"read {ns.prefix}:kinds, or pass declarations=False"):
                client.enqueue("pay", PAYMENT)
            with Client(url, namespace=ns.prefix, timeout=LONG_S, declarations=False) as ignoring:
                assert ignoring.enqueue("pay", PAYMENT, queue="ledger").queue == "ledger"
            redis.execute_command("ACL", "SETUSER", ns.prefix, "+hgetall")
            assert client.enqueue("pay", PAYMENT).max_retry == 0
    finally:
        redis.execute_command("ACL", "DELUSER", ns.prefix)


@pytest.mark.usefixtures("own_application")
def test_two_calls_by_name_charge_once_although_the_handler_fails(redis_url, client, ns):
    charges = []

    @handler("charge", queue="payments", max_retry=0, unique="1h")
    def charge(order: int) -> None:
        charges.append(order)
        raise ConnectionError

    task = client.enqueue("charge", {"order": 7})
    with pytest.raises(DuplicateTask):
        client.enqueue("charge", {"order": 7})
    with Worker([charge], redis=redis_url, namespace=ns.prefix):
        wait_until(lambda: client.status(task).state is State.ARCHIVED)
    assert (task.queue, charges) == ("payments", [7])


def test_false_ignores_them_silently(pay, caplog):
    assert RecordingClient(declarations=False).enqueue("pay", PAYMENT).queue == "default"
    assert not warnings_in(caplog)


def test_an_unknown_kind_gets_one_warning_with_a_suggestion(published, client, caplog):
    client.enqueue_many([("pai", 1), ("pai", 2)])
    (warning,) = warnings_in(caplog)
    assert "no daemon has announced a handler for kind 'pai'" in warning
    assert warning.endswith("if the handler is new, reload or restart the daemon")
    assert "'pay'" in warning


def test_a_recording_client_records_them(pay):
    client = RecordingClient()
    client.enqueue("pay", PAYMENT)
    (task,) = client.enqueued
    assert (task.queue, task.key, task.args) == ("ledger", str(TENANT), PAYMENT)
    with pytest.raises(DuplicateTask):
        client.enqueue(pay.bind("acme", 5))


def test_clients_take_the_setting_from_the_file(pay, tmp_path, redis_url, namespace):
    path = tmp_path / "chronos.yaml"
    keys = {"redis": redis_url, "namespace": namespace, "queues": ["ledger"], "handlers": ["tasks"]}
    for setting, queue in (({}, "ledger"), ({"declarations": False}, "default")):
        path.write_text(json.dumps(keys | setting))
        for sort in (Client, RecordingClient):
            with sort.from_config(path, timeout=LONG_S) as client:
                assert client.enqueue("pay", PAYMENT).queue == queue


def test_a_client_follows_changes_and_keeps_what_redis_loses(
    published, client, runner, redis, ns, monkeypatch
):
    monkeypatch.setattr(catalog, "FRESH_S", -1)
    assert client.enqueue("mail").queue == "mail"
    runner.run(Publication(ns, ["other"], {"mail": PublishedKind({"queue": "post", "of_later": 1})}).store())
    assert client.enqueue("mail").queue == "post"
    redis.delete(ns.kinds)
    assert client.enqueue("mail").queue == "post"
    redis.set(ns.kinds, "no hash")
    assert client.enqueue("mail").queue == "post"


def test_a_refresh_does_not_wait_for_a_silent_server(published, proxy, ns, monkeypatch):
    """If it waited for the client's timeout of an hour, the test would time out."""
    monkeypatch.setattr(catalog, "FRESH_S", -1)
    with Client(proxy.url, namespace=ns.prefix, timeout="1h") as client:
        client.core.look_up("mail")
        proxy.mode = "mute"
        client.core.look_up("mail")
        assert client.core.drafter.draft("mail").queue.name == "mail"


def test_a_refresh_does_not_wait_for_a_silent_server_after_a_read_that_found_nothing(proxy, ns, monkeypatch):
    """If it waited for the client's timeout of an hour, the test would time out."""
    monkeypatch.setattr(catalog, "_EMPTY_S", -1)
    with Client(proxy.url, namespace=ns.prefix, timeout="1h") as client:
        client.core.look_up("mail")
        proxy.mode = "mute"
        client.core.look_up("mail")
        assert client.core.drafter.catalog.kinds == {}


def test_nothing_is_enqueued_if_they_have_never_been_read(published, client, redis, ns):
    redis.set(ns.kinds, "no hash")
    with pytest.raises(BrokerError, match="could not read the declarations"):
        client.enqueue("pay", PAYMENT)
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
