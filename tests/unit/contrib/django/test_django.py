"""The Django helpers, with a real Django on a SQLite file."""

import asyncio
import sqlite3
import unittest
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

import opentelemetry.trace
import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import chronosd
from chronosd import Client, Task
from chronosd.client.outbox.table import DDL
from chronosd.contrib.django import close_connections, close_connections_async, enqueue_on_commit, setup
from chronosd.errors import InvalidTask
from chronosd.testing import RecordingClient, Rejected, Sleeping, Succeeded, run, run_async
from tests.support.manual.documents import blocks, execute


@pytest.fixture(scope="module", autouse=True)
def django_project(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    from django.conf import settings
    from django.db import connections

    folder: Path = tmp_path_factory.mktemp("django")
    settings.configure(
        TIME_ZONE="UTC",  # the settings outlast this module, and another zone refuses schedules without one
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": str(folder / "db")}},
        INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes"],
        LOGGING_CONFIG=None,
        USE_TZ=True,
    )
    setup()
    yield
    connections.close_all()
    settings.DATABASES = {}  # Django stays set up, and `check` would warn later tests of SQLite


def test_a_task_is_enqueued_when_the_transaction_has_committed() -> None:
    """Enqueued within it, a task may run before its row can be seen."""
    from django.db import transaction

    client = RecordingClient()
    with transaction.atomic():
        info = enqueue_on_commit(client, "email:welcome", {"user_id": 1}, queue="mail")
        assert client.enqueued == []
    (task,) = client.enqueued
    assert task.id == info.id
    assert (task.kind, task.args, task.queue) == ("email:welcome", {"user_id": 1}, "mail")


@pytest.mark.parametrize(
    "call",
    [
        lambda task: task.step("save", pytest.fail),
        lambda task: task.sleep("nap", 60),
        lambda task: setattr(task, "cursor", 1),
    ],
)
def test_a_step_or_wait_inside_a_transaction_is_rejected_before_it_begins(call: Any) -> None:
    from django.db import transaction

    def handler(task: Task[Any]) -> None:
        with suppress(Exception), transaction.atomic():
            call(task)

    outcome = run(handler)
    assert isinstance(outcome, Rejected)
    assert "is inside transaction.atomic" in outcome.error


@pytest.mark.parametrize("is_in_view", [False, True])
def test_a_transaction_within_a_step_or_around_an_inline_handler_is_allowed(is_in_view: bool) -> None:
    from django.db import transaction

    def handler(task: Task[Any]) -> None:
        task.step("save", transaction.atomic(lambda: None))
        task.sleep("nap", 60)

    with transaction.atomic() if is_in_view else nullcontext():
        assert run(handler) == Sleeping("nap", 60)


def test_a_recording_client_joins_a_transaction_and_rejects_a_duplicate_at_the_call() -> None:
    from django.db import transaction

    @chronosd.handler("joins", unique="1h")
    def joins() -> None: ...

    with chronosd.connect(RecordingClient()) as client:
        with transaction.atomic():
            task = joins.enqueue()
            assert client.enqueued == []
        with transaction.atomic(), pytest.raises(chronosd.DuplicateTask):
            joins.enqueue()
    assert [recorded.id for recorded in client.enqueued] == [task.id]


def test_a_task_that_is_enqueued_after_the_commit_has_one_span(monkeypatch: pytest.MonkeyPatch) -> None:
    """It had another one for the check of its arguments, to which nothing led."""
    from django.db import transaction

    provider, exporter = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    with monkeypatch.context() as patch:
        patch.setattr(opentelemetry.trace, "_TRACER_PROVIDER", provider)
        with transaction.atomic():
            enqueue_on_commit(RecordingClient(), "email:welcome")
    assert [span.name for span in exporter.get_finished_spans()] == ["send default"]


def test_a_task_of_a_transaction_that_is_rolled_back_is_not_enqueued() -> None:
    from django.db import transaction

    client = RecordingClient()
    with transaction.atomic():
        enqueue_on_commit(client, "email:welcome")
        transaction.set_rollback(True)
    assert client.enqueued == []


def test_without_a_transaction_it_is_enqueued_at_once() -> None:
    client = RecordingClient()
    enqueue_on_commit(client, "email:welcome")
    assert [task.args for task in client.enqueued] == [{}]


def test_arguments_that_cannot_be_stored_are_refused_while_there_is_something_to_roll_back() -> None:
    from django.db import transaction

    client = RecordingClient()
    with pytest.raises(InvalidTask), transaction.atomic():
        enqueue_on_commit(client, "email:welcome", {"n": float("nan")})


def test_a_connection_that_is_too_old_is_closed_around_each_task() -> None:
    """A worker thread lives for days; a connection that the server dropped failed every task after it."""
    from django.db import connection

    def handler(task: object) -> bool:
        return connection.connection is None

    connection.ensure_connection()
    connection.close_at = 0.0  # what CONN_MAX_AGE comes to
    assert run(handler, middleware=[close_connections]) == Succeeded(b"true")
    connection.ensure_connection()
    connection.close_at = 0.0
    run(lambda task: None, middleware=[close_connections])
    assert connection.connection is None


def test_the_connection_of_async_handlers_is_closed_as_well() -> None:
    """Their queries run in a thread of Django's own; what closed in another one closed nothing."""
    from asgiref.sync import sync_to_async
    from django.db import connection, connections

    used = []

    def open_and_age() -> None:
        used.append(connections["default"])
        connection.ensure_connection()
        connection.close_at = 0.0

    async def handler(task: object) -> bool:
        is_closed = await sync_to_async(lambda: connection.connection is None)()
        await sync_to_async(open_and_age)()
        return is_closed

    async def tasks() -> list[Any]:
        outcomes = [await run_async(handler, middleware=[close_connections_async]) for _ in range(2)]
        return [*outcomes, used[-1].connection is None]

    assert asyncio.run(tasks()) == [Succeeded(b"true"), Succeeded(b"true"), True]


def test_without_the_app_enqueue_on_commit_is_rejected() -> None:
    with pytest.raises(InvalidTask, match=r'add "chronosd\.contrib\.django" to INSTALLED_APPS'):
        enqueue_on_commit(Client("redis://127.0.0.1:1"), "email:welcome")


@pytest.fixture
def outbox() -> Iterator[Any]:
    """The rows of the outbox, in a project that has the app."""
    from django.core.management import call_command
    from django.test.utils import override_settings

    with override_settings(INSTALLED_APPS=["chronosd.contrib.django"]):
        from chronosd.contrib.django.models import OutboxTask

        call_command("migrate", verbosity=0)
        yield OutboxTask.objects
        OutboxTask.objects.all().delete()


@pytest.mark.integration
def test_with_the_app_a_task_is_saved_with_the_transaction_and_nothing_is_raised_after_the_commit(
    outbox: Any, caplog: pytest.LogCaptureFixture
) -> None:
    """The request failed although its row was saved, and the task was lost."""
    from django.db import transaction

    client = Client("redis://127.0.0.1:1")
    with transaction.atomic():
        kept = enqueue_on_commit(client, "email:welcome", {"user_id": 1}, delay="5m")
    with transaction.atomic():
        enqueue_on_commit(client, "email:welcome", {"user_id": 2})
        transaction.set_rollback(True)
    (row,) = outbox.all()
    assert (row.task_id, row.kind, row.args) == (kept.id, "email:welcome", '{"user_id":1}')
    assert "to Redis; a daemon will" in caplog.text


def test_an_id_that_must_not_be_reused_is_logged_after_the_commit(caplog: pytest.LogCaptureFixture) -> None:
    client = RecordingClient(inline=True, handlers={"k": lambda task: None})
    enqueue_on_commit(client, "k", task_id="ada", retention="1h")
    enqueue_on_commit(client, "k", task_id="ada", retention="1h", reuse_id=False)
    assert len(client.enqueued) == 1
    assert "by a stored task" in caplog.text


def test_with_the_app_a_recording_client_still_records(outbox: Any) -> None:
    client = RecordingClient()
    info = enqueue_on_commit(client, "email:welcome", {"user_id": 1})
    assert [task.id for task in client.enqueued] == [info.id]
    assert not outbox.exists()


def test_the_statement_for_other_programs_creates_the_columns_of_the_model(outbox: Any) -> None:
    """A table may be used by Django and by others."""
    with sqlite3.connect(":memory:") as connection:
        connection.execute(DDL["sqlite"])
        columns = [row[1] for row in connection.execute("PRAGMA table_info(chronosd_outbox)")]
    connection.close()
    assert columns == [field.column for field in outbox.model._meta.fields]


def test_handlers_see_the_transaction_of_a_test_case() -> None:
    """Django's TestCase holds a transaction open. Queries of async handlers went over the connection of
    another thread, and failed with "database table is locked"; so did sync ones of ``run_async``."""
    from django.contrib.auth.models import User
    from django.core.management import call_command
    from django.test import TestCase

    async def rename(task: Task[str]) -> None:
        await User.objects.filter(username="ada").aupdate(username=task.args)

    def rename_sync(task: Task[str]) -> None:
        User.objects.filter(username="ada").update(username=task.args)

    def names() -> list[str]:
        return [user.username for user in User.objects.all()]

    class Handlers(TestCase):  # type: ignore[misc]
        def setUp(self) -> None:
            User.objects.all().delete()
            User.objects.create(username="ada")

        def test_run(self) -> None:
            assert run(rename, "async") == Succeeded()
            assert names() == ["async"]

        def test_inline(self) -> None:
            client = RecordingClient(inline=True, handlers={"rename": rename})
            client.enqueue("rename", "inline")
            assert (client.enqueued[0].outcome, names()) == (Succeeded(), ["inline"])

        async def test_run_async(self) -> None:
            assert await run_async(rename_sync, "sync") == Succeeded()
            assert [user.username async for user in User.objects.all()] == ["sync"]

    call_command("migrate", verbosity=0)
    tests = unittest.defaultTestLoader.loadTestsFromTestCase(Handlers)
    assert tests.countTestCases() == 3
    tests.debug()  # raises what a test raises


def test_the_example_for_django_in_the_manual_works() -> None:
    from django.contrib.auth.models import User
    from django.core.management import call_command
    from django.db import transaction

    call_command("migrate", verbosity=0)
    client = RecordingClient()
    User.objects.all().delete()
    (example,) = (block for block in blocks("transactions", "python") if "enqueue_on_commit" in block)
    execute(example, {"transaction": transaction, "User": User, "client": client})
    task = client.enqueued[-1]
    assert (task.kind, task.args) == ("email:welcome", {"user_id": User.objects.get(username="ada").pk})


def test_an_ended_task_costs_no_further_read_in_a_project_without_an_outbox() -> None:
    from chronosd import Client, State, TaskStatus
    from chronosd.client.transactions import may_be_unsent

    with Client("unix:///no/server") as client:
        assert list(may_be_unsent(client.core, TaskStatus("job", State.COMPLETED), "default")) == []
