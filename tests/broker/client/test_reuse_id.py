"""With ``reuse_id=False``, an id conflicts as long as its task is stored, in every form of a call."""

import asyncio
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

from chronosd import (
    AsyncClient,
    Chain,
    Client,
    Group,
    InvalidTask,
    Kind,
    SkipRetry,
    State,
    TaskIdConflict,
    connect,
    handler,
)
from chronosd.broker.tasks import finish
from chronosd.cli.main import main
from chronosd.client.outbox import OutboxRow
from chronosd.client.outbox.encoding import draft_of_row
from chronosd.client.outbox.relay import Relay
from chronosd.client.outbox.table import DDL
from chronosd.contrib.outbox import Outbox
from chronosd.testing import RecordingClient
from tests.support.apps.application import own_application  # noqa: F401 - a fixture
from tests.support.waiting import LONG_S

ONCE = {"queue": "q", "task_id": "a", "retention": 60, "reuse_id": False}


def leave(bench, state):
    """Leaves a task with the id "a" in this state; None for a success without retention."""
    run = bench.take("a")
    message = bench.message("a", retention=60)
    if state is State.COMPLETED:
        bench.run(finish.retain(bench.queue, [finish.Retained(run.entry, message)]))
    elif state is State.ARCHIVED:
        bench.run(finish.archive(bench.queue, [finish.Archived(run.entry, "a", message)]))
    elif state is None:
        bench.done(run)


def by_async_client(client, options):
    async def call():
        async with AsyncClient.sharing(client) as shared:
            await shared.enqueue("k", **options)

    asyncio.run(call())


def by_function(client, options):
    @handler("k")
    def close_pull_request(): ...

    with connect(Client.sharing(client)):
        close_pull_request.using(**options).enqueue()


CALLS = {
    "client": lambda client, options: client.enqueue("k", **options),
    "async client": by_async_client,
    "batch": lambda client, options: client.enqueue_many([("k", {}, options)]),
    "function": by_function,
    "delayed": lambda client, options: client.enqueue("k", delay="1h", **options),
    "with flow control": lambda client, options: client.enqueue("k", key="x", unique="1h", **options),
}


@pytest.mark.parametrize("state", [State.COMPLETED, State.ARCHIVED])
@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_an_ended_task_is_replaced_only_if_its_id_may_be_reused(bench, client, call, state):
    leave(bench, state)
    before = bench.look()
    with pytest.raises(TaskIdConflict, match="stored task") as caught:
        call(client, ONCE)
    assert (caught.value.task_id, bench.look()) == ("a", before)
    client.enqueue("k", **ONCE | {"reuse_id": True})
    assert bench.look().places("a") == [State.PENDING]


@pytest.mark.parametrize("state", [State.COMPLETED, State.ARCHIVED, None])
def test_an_id_is_free_once_its_task_is_deleted(bench, client, inspector, state):
    leave(bench, state)
    if state:
        inspector.delete_task("a", "q")
    assert client.enqueue("k", **ONCE).state is State.PENDING


def test_a_batch_applies_the_option_of_each_task(bench, client):
    leave(bench, State.COMPLETED)
    tasks = [ONCE, ONCE | {"task_id": "b"}, ONCE | {"task_id": "b"}, {"queue": "q", "task_id": "a"}]
    with pytest.raises(TaskIdConflict, match=r"'a', 'b' \(tasks enqueued: 2\)"):
        client.enqueue_many([("k", {}, options) for options in tasks])
    assert bench.look().waiting == ["b", "a"]


def test_redeliveries_that_race_with_a_worker_run_once(bench, client):
    bench.group()

    def deliver(_):
        with suppress(TaskIdConflict):
            client.enqueue("k", **ONCE)
        runs = bench.fetch()
        for run in runs:
            bench.run(finish.retain(bench.queue, [finish.Retained(run.entry, bench.stored())]))
        return len(runs)

    with ThreadPoolExecutor(4) as threads:
        assert sum(threads.map(deliver, range(40))) == 1


def test_a_resent_call_does_not_conflict_with_its_own_completed_task(flow, proxy):
    def complete():
        return [flow.succeed(run) for run in flow.fetch()]

    proxy.lose_reply(when=complete)
    with Client(proxy.url_of(db=7), namespace=flow.namespace.prefix, timeout=LONG_S) as client:
        client.enqueue("k", **ONCE | {"queue": "default"})
        assert (proxy.lost, client.status("a").state) == (1, State.COMPLETED)


def test_the_command_rejects_the_id_of_a_completed_task(bench, bench_url, capsys):
    leave(bench, State.COMPLETED)
    words = ["enqueue", "k", "-q", "q", "--redis", bench_url, "--namespace", bench.namespace.prefix]
    assert main([*words, "--id", "a", "--no-reuse-id"]) == 2
    assert "requires a retention" in capsys.readouterr().err
    assert main([*words, "--id", "a", "--no-reuse-id", "--retention", "1h"]) == 1
    assert "'a' is in use" in capsys.readouterr().err
    assert main([*words, "--no-reuse-id"]) != 0
    assert "--no-reuse-id requires --id" in capsys.readouterr().err
    assert main([*words, "--id", "a"]) == 0


@pytest.mark.parametrize("first", ["application", "relay"])
def test_a_duplicate_in_an_outbox_is_deleted_and_not_left_to_an_operator(bench, client, tmp_path, first):
    leave(bench, State.COMPLETED)
    outbox, path = Outbox(client), tmp_path / "shop.db"
    with closing(sqlite3.connect(path)) as database:
        database.execute(DDL["sqlite"])
        tasks = [outbox.add(database.cursor(), "k", **ONCE | {"task_id": id_}) for id_ in "ab"]
        database.commit()
    if first == "application":
        outbox.send(tasks)
    with closing(Relay(client, lambda: sqlite3.connect(path), after_s=-1)) as relay:
        passed = relay.run_once()
    assert (passed.deleted, passed.refused) == (2, 0)
    assert passed.duplicates == (
        "task id 'a' is in use in queue 'q' by a stored task, or one within its retention",
    )
    assert (bench.look().waiting, bench.look().places("a")) == (["b"], [State.COMPLETED])


def test_a_row_names_the_option_only_if_an_earlier_relay_must_not_send_it(client):
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute(DDL["sqlite"])
        for reuse_id in (False, True):
            task = Outbox(client).add(database.cursor(), "k", **ONCE | {"reuse_id": reuse_id})
            assert ("reuse_id" in task.row.options) is not reuse_id


def reject(task):
    raise SkipRetry("declined")


@pytest.mark.parametrize(
    ("func", "options", "is_free"),
    [
        (lambda task: None, {}, False),
        (reject, {}, False),
        (reject, {"discard": True}, True),
    ],
    ids=["completed", "archived", "discarded"],
)
def test_an_inline_client_keeps_an_id_as_long_as_redis_would(func, options, is_free):
    client = RecordingClient(inline=True, raise_errors=False, handlers={"k": func})
    for _ in range(2):
        with suppress(TaskIdConflict):
            client.enqueue("k", **ONCE | options)
    assert [record.reuse_id for record in client.enqueued] == [False] * (2 if is_free else 1)


def test_an_inline_client_forgets_a_task_that_another_has_replaced():
    client = RecordingClient(inline=True, handlers={"k": lambda task: None})
    client.enqueue("k", **ONCE)
    client.enqueue("k", queue="q", task_id="a")
    client.enqueue("k", **ONCE)
    assert [record.reuse_id for record in client.enqueued] == [False, True, False]


def test_a_call_without_a_retention_is_rejected_unless_its_kind_declares_one():
    @handler("kept", retention="1d")
    def kept(): ...

    client = RecordingClient()
    for options in ({}, {"retention": 0}):
        with pytest.raises(InvalidTask, match=r"reuse_id: False requires a retention.*; set retention"):
            client.enqueue("k", task_id="a", reuse_id=False, **options)
    client.enqueue(Kind("k", retention="1d"), task_id="b", reuse_id=False)
    client.enqueue("kept", task_id="c", reuse_id=False)
    assert [record.id for record in client.enqueued] == ["b", "c"]


def test_a_stored_outbox_row_without_a_retention_is_still_relayed():
    options = '{"namespace":"chronos","queue":"q","max_retry":25,"reuse_id":false,"receipt":"r"}'
    assert not draft_of_row(OutboxRow(0.0, "a", "k", "{}", options)).new.may_reuse_id


@pytest.mark.parametrize(
    ("call", "problem"),
    [
        (lambda client: client.enqueue("k", reuse_id=False), "has no effect without task_id"),
        (lambda client: client.enqueue("k", task_id="a", reuse_id=0), "must be true or false"),
        (lambda client: client.schedule("s", "k", every="1h", reuse_id=False), "not supported in a schedule"),
        (lambda client: Chain().then("k", reuse_id=False), "not allowed here"),
        (lambda client: Group().add("k", reuse_id=False), "not allowed here"),
    ],
)
def test_the_option_is_rejected_where_it_would_have_no_effect(client, call, problem):
    with pytest.raises(InvalidTask, match=f"reuse_id: {problem}"):
        call(client)
