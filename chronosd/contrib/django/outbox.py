"""The outbox in the databases of a Django project."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any

from django.apps import apps
from django.core.checks import Warning
from django.db import DEFAULT_DB_ALIAS, DatabaseError, connections, router

from chronosd.client.outbox.relay import Connect, NoOutbox
from chronosd.client.outbox.table import TABLE


def has_app() -> bool:
    """Whether ``chronosd.contrib.django``, the app with the outbox table, is in INSTALLED_APPS."""
    return bool(apps.is_installed("chronosd.contrib.django"))


def databases() -> dict[str, Connect]:
    """Returns a dict from alias to connect function, for the databases that may have the outbox table."""
    return {alias: partial(_connect, alias) for alias in _aliases()} if has_app() else {}


def _aliases() -> Iterator[str]:
    model = apps.get_model("chronosd", "OutboxTask")
    return (alias for alias in connections if router.allow_migrate_model(alias, model))


def _connect(alias: str) -> Any:
    """Opens a separate connection without autocommit, as in PEP 249.

    Raises NoOutbox if the table is missing.
    """
    connection = connections.create_connection(alias)
    if TABLE not in connection.introspection.table_names():
        connection.close()
        raise NoOutbox
    connection.set_autocommit(False)
    return connection


def check_tables(
    app_configs: object = None, databases: Iterable[str] | None = None, **_: object
) -> list[Warning]:
    """A Django system check that warns of a missing outbox table.

    It checks the default database, and each other database that Django has migrated and no router excludes.
    It skips a database that does not answer, and does nothing during ``manage.py migrate``.
    """
    # This is not registered as a database check, because `manage.py check` skips those without `--database`.
    # It must run, because a missing table in the default database fails every transaction that enqueues a
    # task.
    if sys.argv[1:2] == ["migrate"]:
        return []  # it is about to create the table
    return [
        Warning(
            f"The database {alias!r} has no table {TABLE}, so {_effect_of_missing_table(alias)}.",
            hint=f"Run manage.py migrate{'' if alias == DEFAULT_DB_ALIAS else f' --database {alias}'}",
            id="chronosd.W001",
        )
        for alias in (_aliases() if databases is None else databases)
        if _lacks_table(alias)
    ]


def _effect_of_missing_table(alias: str) -> str:
    if alias == DEFAULT_DB_ALIAS:
        return "enqueue_on_commit will fail"
    return "a crash after a commit can lose a task of enqueue_on_commit"


def _lacks_table(alias: str) -> bool:
    if alias != DEFAULT_DB_ALIAS and alias not in _aliases():
        return False  # a router forbids the table, so no migration would create it
    try:
        tables = connections[alias].introspection.table_names()
    except DatabaseError:
        return False  # other code reports a database that does not answer
    # Django may read other databases that it does not migrate
    return TABLE not in tables and (alias == DEFAULT_DB_ALIAS or "django_migrations" in tables)
