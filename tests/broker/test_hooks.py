"""`chronosd.hooks`: one table of the ways to enqueue, for the real and the recording clients."""

import asyncio
import inspect
import sqlite3
from contextlib import closing, suppress

import pytest

from chronosd import AsyncClient, BrokerError, Chain, Client, EnqueueError, Group, hooks
from chronosd.client.outbox.relay import Relay
from chronosd.client.outbox.table import DDL
from chronosd.contrib.outbox import Outbox
from chronosd.testing import AsyncRecordingClient, RecordingClient


@pytest.fixture(autouse=True)
def seen():
    """The announced tasks, and the reason of each retraction by the task's arguments."""
    tasks, reasons = [], {}
    hooks.before_enqueue(tasks.append)
    hooks.not_enqueued(lambda task, reason: reasons.update({task.args: reason}))
    yield tasks, reasons
    hooks.registered.clear()


@pytest.fixture(params=["sync", "async", "recording", "async recording"])
def any_client(request, client):
    forms = {"sync": client, "async": AsyncClient.sharing(client), "recording": RecordingClient()}
    return forms.get(request.param, AsyncRecordingClient())


def done(result):
    return asyncio.run(result) if inspect.iscoroutine(result) else result


def through_outbox(client, **options):
    outbox, is_async = Outbox(client), inspect.iscoroutinefunction(client.enqueue)
    with closing(sqlite3.connect(":memory:")) as database:
        database.executescript(DDL["sqlite"])
        task = done((outbox.aadd if is_async else outbox.add)(database, "job", 0, **options))
    outbox.send([task])


def pair(first):
    return Group().add("job", first).add("job", first + 1)


SINGLE = {
    "one": lambda client, **options: client.enqueue("job", 0, **options),
    "many": lambda client, **options: client.enqueue_many(iter([("job", 0, options)])),
    "outbox": through_outbox,
}
WORKFLOWS = {  # and how many of their tasks are sent at once
    "chain": (Chain().then("job", 0).then_group(pair(1)).then("job", 3).then("job", 4), 1),
    "group first": (Chain().then_group(pair(0)).then("job", 2).then_group(pair(3)), 2),
    "group": (pair(0).add_chain(Chain().then("job", 2).then("job", 3)).on_complete("job", 4), 3),
    "empty group": (Group().on_complete("job", 0), 1),
}
REJECTED = {"duplicate": {"unique": "1h"}, "merged": {"debounce": "1h"}, "conflict": {"task_id": "mine"}}


def enqueue_workflow(client, workflow):
    return done((client.enqueue_chain if isinstance(workflow, Chain) else client.enqueue_group)(workflow))


@pytest.mark.parametrize("reason", REJECTED)
@pytest.mark.parametrize("way", SINGLE)
def test_a_task_is_announced_once_and_retracted_if_it_is_not_stored(any_client, seen, way, reason):
    tasks, reasons = seen
    options = {"queue": "mail", "headers": {"a": "b"}, **REJECTED[reason]}
    done(SINGLE[way](any_client, **options))
    (task,) = tasks
    assert (task.kind, task.queue, task.args, task.headers, reasons) == ("job", "mail", 0, {"a": "b"}, {})
    assert done(any_client.status(task.id)).state
    with suppress(EnqueueError):
        done(SINGLE[way](any_client, **options))
    assert (len(tasks), reasons) == (2, {0: reason})


@pytest.mark.parametrize("name", WORKFLOWS)
def test_a_workflow_announces_all_its_tasks_with_their_ids(any_client, seen, name):
    (tasks, reasons), (workflow, sent) = seen, WORKFLOWS[name]
    parts = done(any_client.workflow(enqueue_workflow(any_client, workflow))).tasks
    expected = [(part.id, index, index >= sent) for index, part in enumerate(parts)]
    assert ([(task.id, task.args, task.is_successor) for task in tasks], reasons) == (expected, {})


@pytest.mark.parametrize("name", ["many", "chain", "group"])
def test_a_hook_that_raises_stops_the_whole_call(any_client, seen, name):
    hooks.before_enqueue(lambda task: 1 / (task.args - 1))
    many = [("job", 0), ("job", 1), ("job", 2)]
    with pytest.raises(ZeroDivisionError):
        done(
            any_client.enqueue_many(many)
            if name == "many"
            else enqueue_workflow(any_client, WORKFLOWS[name][0])
        )
    assert seen[1] == {0: "error", 1: "error"}
    assert done(any_client.status(seen[0][0].id)).state is None


def test_a_failed_request_is_retracted_unless_an_outbox_has_the_task(tmp_path, seen, caplog):
    hooks.not_enqueued(lambda task, reason: 1 / 0)
    with Client(f"unix://{tmp_path}/none", timeout=0.01, declarations=False) as client:
        through_outbox(client)
        with pytest.raises(BrokerError):
            client.enqueue("job", 1)
    assert seen[1] == {1: "error"}
    assert "ZeroDivisionError" in caplog.text


def test_a_relay_retracts_a_duplicate_and_announces_nothing(client, seen):
    database = sqlite3.connect(":memory:")
    database.executescript(DDL["sqlite"])
    for _ in range(2):
        Outbox(client).add(database, "job", 0, unique="1h")
    database.commit()
    with closing(Relay(client, lambda: database, after_s=-1)) as relay:
        relay.run_once()
    assert (len(seen[0]), seen[1]) == (2, {0: "duplicate"})


def test_an_inline_task_is_announced_before_it_runs_and_its_error_retracts_nothing(seen):
    handlers = {"job": lambda task: 1 / (task.uuid != seen[0][0].uuid)}
    with pytest.raises(ZeroDivisionError):
        RecordingClient(inline=True, raise_errors=True, handlers=handlers).enqueue("job", 0)
    assert seen[1] == {}


def test_an_async_hook_keeps_the_order_of_a_key_may_enqueue_and_needs_async_calls():
    client = AsyncRecordingClient()

    @hooks.before_enqueue
    async def slow(task):
        await asyncio.sleep(0.01 * (3 - task.args))
        await client.enqueue("audit", key="k")

    async def main():
        await asyncio.gather(*(client.enqueue("job", n, key="k") for n in range(3)))

    asyncio.run(main())
    assert [task.args for task in client.enqueued] == [{}, 0, {}, 1, {}, 2]
    with pytest.raises(TypeError, match="slow is async, but this call is sync"):
        RecordingClient().enqueue("job", 0)
    hooks.remove(slow)
    RecordingClient().enqueue("job", 0)


def test_a_hook_with_the_wrong_parameters_is_rejected():
    with pytest.raises(TypeError, match=r"expected a function of \(task, reason\)"):
        hooks.not_enqueued(lambda task: None)
