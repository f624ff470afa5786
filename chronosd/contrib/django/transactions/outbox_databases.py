"""The outbox in the databases of a Django project."""

import logging
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from time import monotonic, time
from typing import Any, Final

from django.apps import apps
from django.core.checks import Warning
from django.db import DEFAULT_DB_ALIAS, DatabaseError, connections, router

from chronosd.broker.admin.partial_reads import if_reachable
from chronosd.broker.commands import send
from chronosd.broker.tasks.outbox import read_relayed
from chronosd.client.core import Core
from chronosd.client.outbox.relay import NO_TABLE_S, Connect, NoOutbox
from chronosd.client.outbox.table import TABLE
from chronosd.config.durations import span

_log = logging.getLogger("chronosd.client")

_OVERDUE_S: Final = 600.0
"""The age of an outbox row at which the application concludes that no relay is running."""

_with_table: set[str] = set()
_next_check_at: dict[str, float] = {}
_next_search_at: dict[str, float] = {}


def has_app() -> bool:
    """Whether ``chronosd.contrib.django``, the app with the outbox table, is in INSTALLED_APPS."""
    return bool(apps.is_installed("chronosd.contrib.django"))


def is_relayed(alias: str) -> bool:
    """Whether this database has an outbox table that a daemon with the key ``django`` reads."""
    is_candidate = alias not in _with_table and has_app() and alias in _aliases()
    if is_candidate and TABLE in connections[alias].introspection.table_names():
        _with_table.add(alias)
    return alias in _with_table


def outboxes(core: Core) -> list[str]:
    """Returns the aliases of the databases in which a task may wait for the relay. Raises BrokerError.

    A database other than ``default`` may not answer at all, so it counts only if this process has written to
    its outbox, or a daemon relays it. A database without the table is asked again after `NO_TABLE_S`.
    """
    if not (apps.ready and has_app()):
        return []
    if others := {*_aliases()} - {DEFAULT_DB_ALIAS, *_with_table}:
        relayed = core.drive(if_reachable(core.namespace, send(read_relayed(core.namespace))))
        others.intersection_update(relayed or ())
    # A published alias may be another project's, and a query of a missing table would abort a transaction.
    for alias in (DEFAULT_DB_ALIAS, *others):
        with suppress(Exception):  # also what a test raises for a database that it forbids
            if monotonic() >= _next_search_at.get(alias, 0.0) and not is_relayed(alias):
                _next_search_at[alias] = monotonic() + NO_TABLE_S
    return sorted(_with_table)


def warn_if_overdue(alias: str) -> None:
    """Logs a warning if no relay deletes the outbox's rows. It checks at most once in `_OVERDUE_S`."""
    if monotonic() < _next_check_at.get(alias, 0.0):
        return
    _next_check_at[alias] = monotonic() + _OVERDUE_S
    rows = apps.get_model("chronosd", "OutboxTask").objects.using(alias).filter(error=None)
    oldest_at = rows.values_list("created_at", flat=True).first()
    if oldest_at is not None and (age_s := time() - oldest_at) > _OVERDUE_S:
        _log.warning(
            "no daemon has relayed the table %s of the database %r for %s, so its rows accumulate and unsent"
            " tasks do not run; run a daemon that has the key `django` in its chronos.yaml",
            *(TABLE, alias, span(round(age_s))),
        )


def databases() -> dict[str, Connect]:
    """Returns a dict from alias to connect function, for the databases that may have the outbox table."""
    return {alias: partial(_connect, alias) for alias in _aliases()} if has_app() else {}


def _aliases() -> Iterator[str]:
    model = apps.get_model("chronosd", "OutboxTask")
    configured = filter(_is_configured, connections)
    return (alias for alias in configured if router.allow_migrate_model(alias, model))


def _is_configured(alias: str) -> bool:
    """Whether a database has settings. Django allows ``"default": {}``."""
    return bool(connections.settings[alias]["ENGINE"] != "django.db.backends.dummy")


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
    if sys.argv[1:2] == ["migrate"]:
        return []  # it is about to create the table
    return [
        Warning(
            f"The database {alias!r} has no table {TABLE}, so a crash after a commit can lose a task,"
            f" and transaction={alias!r} and enqueue_on_commit are rejected.",
            hint=f"Run manage.py migrate{'' if alias == DEFAULT_DB_ALIAS else f' --database {alias}'}",
            id="chronosd.W001",
        )
        for alias in (_aliases() if databases is None else databases)
        if _lacks_table(alias)
    ]


def _lacks_table(alias: str) -> bool:
    if not _is_configured(alias):
        return False
    if alias != DEFAULT_DB_ALIAS and alias not in _aliases():
        return False  # a router forbids the table, so no migration would create it
    try:
        tables = connections[alias].introspection.table_names()
    except DatabaseError:
        return False  # other code reports a database that does not answer
    # Django may read other databases that it does not migrate
    return TABLE not in tables and (alias == DEFAULT_DB_ALIAS or "django_migrations" in tables)
