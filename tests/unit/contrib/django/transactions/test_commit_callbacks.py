"""The commit callbacks still fit the private parts of Django's connections."""

import sqlite3
from contextlib import suppress
from functools import partial
from types import SimpleNamespace

import pytest
from django.db import transaction
from django.db.utils import ConnectionHandler
from django.test import TestCase

from chronosd.contrib.django.transactions import commit_callbacks
from tests.support.apps.django_settings import default_settings as default_settings

pytestmark = pytest.mark.filterwarnings("ignore:Accessing the database during app initialization")

INTRANS, INERROR = 2, 3
"""Values of libpq's ``PGTransactionStatusType``."""


class Driver(sqlite3.Connection):
    """A connection to SQLite that reports a status, as psycopg does."""

    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self.info = SimpleNamespace(transaction_status=INTRANS)


@pytest.fixture
def connection(monkeypatch, default_settings):
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:", "OPTIONS": {"factory": Driver}}
    connections = ConnectionHandler({"default": database})
    for module in ("django.db.transaction", "django.test.testcases", commit_callbacks.__name__):
        monkeypatch.setattr(f"{module}.connections", connections)
    connections["default"].connect()
    yield connections["default"]
    connections["default"].connection.close()


def register(callback):
    """Registers a callback as one of chronosd's own, which `commit_callbacks` recognizes by its module."""

    def own():
        with commit_callbacks.raising_after_callbacks():
            callback()

    own.__module__ = commit_callbacks.__name__
    commit_callbacks.on_commit_first(own, "default", None)


def test_callbacks_run_at_the_commit_in_their_order_and_before_the_applications(connection):
    called = []
    with transaction.atomic():
        transaction.on_commit(partial(called.append, "application"))
        register(partial(called.append, "first"))
        with transaction.atomic():
            register(partial(called.append, "second"))
        assert called == []
    assert called == ["first", "second", "application"]


def test_a_rollback_drops_the_callbacks(connection):
    called = []
    with suppress(KeyError), transaction.atomic():
        register(partial(called.append, "rolled back"))
        raise KeyError
    with transaction.atomic():
        register(partial(called.append, "committed"))
    assert called == ["committed"]


@pytest.mark.parametrize("names", ["Django's", "unknown"])
def test_the_rollback_of_an_inner_block_drops_only_its_callbacks(connection, names):
    if names == "unknown":
        connection.savepoint = lambda: connection._savepoint("renamed") or "renamed"
    called = []
    with transaction.atomic():
        register(partial(called.append, "before"))
        with suppress(KeyError), transaction.atomic():
            register(partial(called.append, "inside"))
            raise KeyError
        register(partial(called.append, "after"))
    assert called == ["before", "after"]


def test_a_rollback_to_a_manual_savepoint_drops_only_the_later_callbacks(connection):
    called = []
    with transaction.atomic():
        connection.savepoint()
        register(partial(called.append, "before"))
        savepoint = connection.savepoint()
        register(partial(called.append, "undone"))
        connection.savepoint_rollback(savepoint)
        register(partial(called.append, "after"))
    assert called == ["before", "after"]


@pytest.mark.parametrize("is_followed", [False, True])
def test_a_manual_savepoint_outlasts_clean_savepoints(connection, is_followed):
    called = []
    with transaction.atomic():
        if is_followed:
            register(lambda: None)
        savepoint = connection.savepoint()
        connection.clean_savepoints()
        register(partial(called.append, "undone"))
        connection.savepoint_rollback(savepoint)
    assert called == []


@pytest.mark.parametrize("ending", ["savepoint_commit", "savepoint_rollback"])
def test_a_name_means_the_outer_savepoint_again_when_the_inner_one_has_ended(connection, ending):
    called = []
    with transaction.atomic():
        connection.savepoint()
        outer = connection.savepoint()
        register(partial(called.append, "undone"))
        connection.clean_savepoints()
        first, inner = connection.savepoint(), connection.savepoint()
        assert inner == outer
        getattr(connection, ending)(first)
        connection.savepoint_rollback(outer)
    assert called == []


@pytest.mark.parametrize(("status", "expected"), [(INTRANS, ["own", "other"]), (INERROR, ["other"])])
def test_a_commit_that_postgresql_turns_into_a_rollback_drops_the_callbacks(connection, status, expected):
    connection.vendor, called = "postgresql", []
    with transaction.atomic():
        register(partial(called.append, "own"))
        transaction.on_commit(partial(called.append, "other"))
        connection.connection.info.transaction_status = status
    assert called == expected


def test_the_error_of_a_callback_is_raised_after_the_later_callbacks(connection):
    called = []

    @transaction.atomic
    def view():
        register(lambda: 1 / 0)
        transaction.on_commit(partial(called.append, "application"))

    with pytest.raises(ZeroDivisionError):
        view()
    assert called == ["application"]


def test_the_block_around_a_test_case_is_no_transaction_that_can_commit(connection):
    with transaction.atomic():
        assert (commit_callbacks.in_transaction(), commit_callbacks.can_commit(connection)) == (
            ["default"],
            True,
        )
    blocks = TestCase._enter_atomics()
    try:
        assert (commit_callbacks.in_transaction(), commit_callbacks.can_commit(connection)) == ([], False)
    finally:
        TestCase._rollback_atomics(blocks)
