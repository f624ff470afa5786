"""Enqueues a task when the current transaction has committed."""

from functools import partial
from typing import Any, Unpack, overload

from django.db import DEFAULT_DB_ALIAS, connections

from chronosd.client.client import Client
from chronosd.client.draft import NO_ARGS, TaskInfo
from chronosd.client.options import EnqueueOptions
from chronosd.client.outbox.conflicts import rejections
from chronosd.client.outbox.encoding import draft_outbox_task
from chronosd.client.outbox.table import TABLE
from chronosd.contrib.django.transactions.commit_callbacks import hook, in_transaction, is_broken
from chronosd.contrib.django.transactions.outbox_databases import is_relayed
from chronosd.contrib.django.transactions.send_with_outbox import write
from chronosd.contrib.outbox import OutboxTask
from chronosd.errors import InvalidTask
from chronosd.handlers.kind import Call, Kind


@overload
def enqueue_on_commit[T](
    client: Client,
    kind: Kind[T],
    args: T = ...,
    *,
    using: str | None = None,
    **options: Unpack[EnqueueOptions],
) -> TaskInfo: ...
@overload
def enqueue_on_commit(
    client: Client,
    kind: str,
    args: Any = ...,
    *,
    using: str | None = None,
    **options: Unpack[EnqueueOptions],
) -> TaskInfo: ...
@overload
def enqueue_on_commit(
    client: Client,
    kind: Call,
    *,
    using: str | None = None,
    **options: Unpack[EnqueueOptions],
) -> TaskInfo: ...


def enqueue_on_commit(
    client: Client,
    kind: Any,
    args: Any = NO_ARGS,
    *,
    using: str | None = None,
    **options: Unpack[EnqueueOptions],
) -> TaskInfo:
    """Enqueues a task after the current transaction has committed; not if it is rolled back.

    The task is written to the outbox table as part of the transaction. If the process dies or Redis does not
    answer after the commit, a daemon enqueues the task some seconds later. With transactions in several
    databases, the task is part of the transaction that commits last.

    Args:
        client: a `chronosd.Client`.
        kind, args, options: as for ``enqueue``.
        using: alias of the database with the transaction. By default the task waits for every database
            that is in an ``atomic`` block.

    Returns a `TaskInfo` with the id that the task will have.

    Raises:
        InvalidTask, PayloadTooLarge: the task cannot be stored, or a database has no outbox. Raised at
            once, so that the transaction is rolled back.
        BrokerError: the task has a ``debounce_key``, and Redis is unavailable.
    """
    aliases = [using] if using else in_transaction() or [DEFAULT_DB_ALIAS]
    for alias in aliases:
        if not (client.core.is_recording or is_relayed(alias)):
            raise InvalidTask(
                f"the database {alias!r} has no table {TABLE}, or a router excludes it, so a crash could lose"
                ' the task; add "chronosd.contrib.django" to INSTALLED_APPS, let your routers allow the app'
                f' "chronosd", and run manage.py migrate --database {alias}; if that creates no table, first'
                f" run manage.py migrate chronosd zero --fake --database {alias}"
            )
    client.core.look_up(kind, for_outbox=True)
    task = draft_outbox_task(client.core.drafter, kind, args, options, allows_debounce_key=True)
    if '"debounced_by":' in task.row.options:
        # Later calls outside a transaction would overtake a row that waits for the relay.
        rejections(client.core, [task.draft], needs_redis=True)
    if len(aliases) == 1:
        write(client, aliases[0], [task])
    else:
        _write_to_last(client, aliases, task)
    return task


def enqueue_in_transaction(client: Client, alias: str, call: Call) -> TaskInfo:
    """Implements the option ``transaction="alias"``.

    Raises InvalidTask if there is no such database, and the errors of `enqueue_on_commit`.
    """
    if alias not in connections:
        raise InvalidTask(f"transaction: {alias!r} is not in DATABASES, which has {', '.join(connections)}")
    return enqueue_on_commit(client, call, using=alias)


def _write_to_last(client: Client, aliases: list[str], task: OutboxTask) -> None:
    """Writes a task to the outbox of the database that commits last, once all others have committed."""

    def committed(alias: str) -> None:
        if waiting.pop(alias, None) is None or len(waiting) > 1:
            return
        if not waiting:  # a savepoint was about to be rolled back when the previous database committed
            write(client, alias, [task])
            return
        ((last, callback),) = waiting.items()
        # a rollback, also to a savepoint, removes the callback
        is_open = any(entry[1] is callback for entry in connections[last].run_on_commit)
        if is_open and not is_broken(connections[last]):
            waiting.clear()
            write(client, last, [task])

    waiting = {alias: partial(committed, alias) for alias in aliases}
    for alias in aliases:
        connections[alias].run_on_commit.append(hook(alias, waiting[alias]))
