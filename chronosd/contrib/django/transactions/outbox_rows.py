"""The application's own statements on the outbox table."""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import batched, chain
from typing import Any, Final

from django.apps import apps
from django.conf import settings
from django.db import connections

from chronosd.broker.commands import in_batches
from chronosd.client.outbox import OutboxRow
from chronosd.client.outbox.order import Table
from chronosd.client.outbox.table import TABLE

_INSERT: Final = f"INSERT INTO {TABLE} ({', '.join(OutboxRow._fields)}) VALUES "
_INSERTED_AT_ONCE: Final = 5000
"""Each row takes five of the 32,766 parameters that SQLite allows."""
_ROWS_AT_ONCE: Final = 400
"""Each row takes two of the 999 parameters that any SQLite allows."""
_PARAMETER: Final = re.compile(r":(\w+)")


def insert_rows(alias: str, rows: Sequence[OutboxRow]) -> list[int]:
    """Inserts rows with as few statements as their size allows, and returns the ``seq`` of each."""
    connection = connections[alias]
    seqs: list[int] = []
    with connection.cursor() as cursor:
        for part in in_batches(rows, lambda row: len(row.args) + len(row.options), _INSERTED_AT_ONCE):
            statement = _INSERT + ", ".join(["(%s, %s, %s, %s, %s)"] * len(part))
            seqs += _insert(connection.vendor, cursor, statement, part)
    return seqs


def _insert(vendor: str, cursor: Any, statement: str, rows: Sequence[OutboxRow]) -> Sequence[int]:
    values = [*chain.from_iterable(rows)]
    if vendor == "postgresql":
        cursor.execute(f"{statement} RETURNING seq", values)
        return sorted(seq for (seq,) in cursor.fetchall())
    # The other databases number the rows of one statement consecutively.
    cursor.execute(statement, values)
    seq = cursor.lastrowid
    if vendor != "mysql" or len(rows) == 1:
        return range(seq - len(rows) + 1, seq + 1)
    cursor.execute("SELECT @@auto_increment_increment")
    (step,) = cursor.fetchone()
    return range(seq, seq + step * len(rows), step)  # MySQL reports the first row


def delete_rows(alias: str, ids: Mapping[int, str]) -> None:
    """Deletes rows, given the task id of each ``seq``. SQLite reuses a ``seq`` after a rollback."""
    connection = connections[alias]
    # MySQL would otherwise scan a small table, and wait for the rows of other open transactions.
    table = f"{TABLE} FROM {TABLE} FORCE INDEX (PRIMARY)" if connection.vendor == "mysql" else f"FROM {TABLE}"
    for part in batched(ids, _ROWS_AT_ONCE, strict=False):
        marks = ", ".join(["%s"] * len(part))
        with connection.cursor() as cursor:
            cursor.execute(
                f"DELETE {table} WHERE seq IN ({marks}) AND task_id IN ({marks})",
                [*part, *map(ids.get, part)],
            )


@contextmanager
def without_waiting(alias: str) -> Iterator[None]:
    """Keeps a request from waiting for SQLite's lock, which the task that it has just sent may hold."""
    connection = connections[alias]
    if connection.vendor != "sqlite":
        yield
        return
    connection.ensure_connection()
    (timeout_ms,) = connection.connection.execute("PRAGMA busy_timeout").fetchone()
    connection.connection.execute("PRAGMA busy_timeout = 50")
    try:
        yield
    finally:
        connection.connection.execute(f"PRAGMA busy_timeout = {timeout_ms}")


@contextmanager
def closing_new_connections() -> Iterator[None]:
    """Closes the connections that the block opens, which a thread outside a request would keep for good."""
    open_before = _open_connections()
    try:
        yield
    finally:
        for connection in _open_connections() - open_before:
            connection.close()


def _open_connections() -> set[Any]:
    if not settings.configured:  # an application may import Django without being a project
        return set()
    initialized = connections.all(initialized_only=True)  # the others may lack their driver here
    return {connection for connection in initialized if connection.connection is not None}


def rows_of_task(alias: str, ids: Collection[str]) -> list[OutboxRow]:
    """Returns the rows with one of these task ids, except those that the relay has rejected."""
    rows = apps.get_model("chronosd", "OutboxTask").objects.using(alias).filter(error=None, task_id__in=ids)
    return [*map(OutboxRow._make, rows.values_list(*OutboxRow._fields))]


def table_of(alias: str) -> Table:
    """Returns a database's outbox table, for the search for earlier rows."""
    connection = connections[alias]

    def select(query: str, values: Mapping[str, Any]) -> list[tuple[Any, ...]]:
        with connection.cursor() as cursor:
            cursor.execute(_PARAMETER.sub("%s", query), [values[name] for name in _PARAMETER.findall(query)])
            return list(cursor.fetchall())

    return Table(connection.vendor, select)
