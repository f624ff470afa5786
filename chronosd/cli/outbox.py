"""``chronosd outbox``, and the line of ``status`` about the table chronosd_outbox."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

import click

from chronosd.cli.toolkit.group import Group
from chronosd.cli.toolkit.output import relative
from chronosd.client.outbox.table import DDL
from chronosd.config.durations import span


@click.group(cls=Group, short_help="Print the SQL for the transactional outbox.")
def outbox() -> None:
    """Sets up the outbox, for enqueueing within database transactions. See `chronosd help transactions`."""


@outbox.command(short_help="Print the statement that creates the table.")
@click.argument("database", type=click.Choice(list(DDL)))
def ddl(database: str) -> None:
    """Prints the SQL statement that creates the table chronosd_outbox. For MariaDB, use mysql.

    With Django, run `manage.py migrate` instead: see `chronosd help transactions`.

    \b
    Examples:
      chronosd outbox ddl postgresql | psql shop
      chronosd outbox ddl sqlite | sqlite3 shop.db
    """
    click.echo(DDL[database])


def outbox_line(found: Mapping[str, Any] | None) -> str | None:
    """For ``status``: when the daemon last checked the outbox, and how old its rows are. None without one."""
    if not found:
        return None
    now = time.time()
    line = f"checked {relative(found['at'], now)}"
    if found["error"]:
        line += f", failed: {found['error']}"
    elif found["oldest_at"] is None:
        line += ", no tasks waiting"
    else:
        line += f", the oldest row is {span(max(now - found['oldest_at'], 0))} old"
    return f"{line}, {found['refused']} refused" if found["refused"] else line
