"""The Django helpers, with a real Django on a SQLite file."""

from __future__ import annotations

import asyncio
import sqlite3
import unittest
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import opentelemetry.trace
import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from chronosd import BrokerUnavailable, Client, Task, TaskIdConflict, trace
from chronosd.client.outbox.table import DDL
from chronosd.contrib.django import close_connections, close_connections_async, enqueue_on_commit, setup
from chronosd.errors import InvalidTask
from chronosd.testing import RecordingClient, Sleeping, Succeeded, run, run_async
from tests.support.manual.documents import blocks, execute


@pytest.fixture(scope="module", autouse=True)
def django_project(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    from django.conf import settings
    from django.db import connections

    folder: Path = tmp_path_factory.mktemp("django")
    settings.configure(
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


@pytest.mark.parametrize("place", ["inside", "after", "in a test case"])
def test_a_wait_inside_a_transaction_is_reported_once(place: str, caplog: pytest.LogCaptureFixture) -> None:
    from django.db import transaction
    from django.test import TestCase

    def handler(task: Task[Any]) -> None:
        with transaction.atomic():
            if place == "inside":
                task.sleep("nap", 60)
        task.sleep("nap", 60)

    atomics = TestCase._enter_atomics() if place == "in a test case" else None
    try:
        assert [run(handler, kind=f"atomic {place}") for _ in range(2)] == [Sleeping("nap", 60)] * 2
    finally:
        if atomics:
            TestCase._rollback_atomics(atomics)
    assert caplog.text.count("waits at 'nap' inside transaction.atomic") == (place == "inside")


def test_a_task_that_is_enqueued_after_the_commit_has_one_span(monkeypatch: pytest.MonkeyPatch) -> None:
    """It had another one for the check of its arguments, to which nothing led."""
    from django.db import transaction

    provider, exporter = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    with monkeypatch.context() as patch:
        patch.setattr(opentelemetry.trace, "_TRACER_PROVIDER", provider)
        with transaction.atomic():
            enqueue_on_commit(RecordingClient(), "email:welcome")
    trace._tracer_of.cache_clear()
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


@pytest.mark.integration
def test_an_error_after_the_commit_names_the_task_that_is_missing() -> None:
    """The row is saved by then, and the log of the request did not say which task was lost."""
    from django.db import transaction

    with pytest.raises(BrokerUnavailable) as caught, transaction.atomic():
        enqueue_on_commit(Client("redis://127.0.0.1:1"), "email:welcome", {"user_id": 1}, task_id="ada")
    assert str(caught.value).endswith("; task ada (email:welcome) was not enqueued")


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


def test_an_id_that_must_not_be_reused_conflicts_after_the_commit() -> None:
    client = RecordingClient(inline=True, handlers={"k": lambda task: None})
    enqueue_on_commit(client, "k", task_id="ada", retention="1h")
    with pytest.raises(TaskIdConflict, match="stored task"):
        enqueue_on_commit(client, "k", task_id="ada", retention="1h", reuse_id=False)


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
