"""``transaction="alias"`` and `enqueue_on_commit`, which always write the task to a database's outbox."""

from functools import partial
from typing import Any, Unpack, overload

from django.db import DEFAULT_DB_ALIAS, connections

from chronosd.client.client import Client
from chronosd.client.core import Core
from chronosd.client.draft import NO_ARGS, Given, TaskInfo
from chronosd.client.options import EnqueueOptions
from chronosd.client.outbox import OutboxTask
from chronosd.client.outbox.conflicts import rejections
from chronosd.client.outbox.encoding import draft_outbox_task, has_debounce_key
from chronosd.client.outbox.table import TABLE
from chronosd.contrib.django.transactions.commit_callbacks import hook, in_transaction, is_broken
from chronosd.contrib.django.transactions.outbox_databases import is_relayed
from chronosd.contrib.django.transactions.send_with_outbox import write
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
    return _enqueue(client.core, (kind, args, options), using)


def _enqueue(core: Core, given: Given, using: str | None) -> TaskInfo:
    kind, args, options = given
    aliases = [using] if using else in_transaction() or [DEFAULT_DB_ALIAS]
    for alias in aliases:
        if not (core.is_recording or is_relayed(alias)):
            raise InvalidTask(
                f"the database {alias!r} has no table {TABLE}, or a router excludes it, so a crash could lose"
                ' the task; add "chronosd.contrib.django" to INSTALLED_APPS, let your routers allow the app'
                f' "chronosd", and run manage.py migrate --database {alias}; if that creates no table, first'
                f" run manage.py migrate chronosd zero --fake --database {alias}"
            )
    core.look_up(kind, for_outbox=True)
    task = draft_outbox_task(core.drafter, kind, args, options, allows_debounce_key=True)
    # Later calls outside a transaction would overtake a debounced row that waits for the relay.
    needs_redis = has_debounce_key(task.call[2])
    if needs_redis or task.draft.new.is_custom:  # the check also marks an ended task that has the id
        rejections(core, [task.draft], needs_redis=needs_redis)
    if len(aliases) == 1:
        write(core, aliases[0], [task])
    else:
        _write_to_last(core, aliases, task)
    return task


def enqueue_in_transaction(core: Core, alias: str, call: Call) -> TaskInfo:
    """Implements the option ``transaction="alias"``.

    Raises InvalidTask if there is no such database, and the errors of `enqueue_on_commit`.
    """
    if alias not in connections:
        raise InvalidTask(f"transaction: {alias!r} is not in DATABASES, which has {', '.join(connections)}")
    return _enqueue(core, (call, NO_ARGS, {}), alias)


def _write_to_last(core: Core, aliases: list[str], task: OutboxTask) -> None:
    """Writes a task to the outbox of the database that commits last, once all others have committed."""

    def committed(alias: str) -> None:
        if waiting.pop(alias, None) is None or len(waiting) > 1:
            return
        if not waiting:  # a savepoint was about to be rolled back when the previous database committed
            write(core, alias, [task])
            return
        ((last, callback),) = waiting.items()
        # a rollback, also to a savepoint, removes the callback
        is_open = any(entry[1] is callback for entry in connections[last].run_on_commit)
        if is_open and not is_broken(connections[last]):
            waiting.clear()
            write(core, last, [task])

    waiting = {alias: partial(committed, alias) for alias in aliases}
    for alias in aliases:
        connections[alias].run_on_commit.append(hook(alias, waiting[alias]))
