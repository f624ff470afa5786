"""Writes tasks to the outbox of a Django database, and sends them after its commit."""

import logging
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from django.db import Error, connections, transaction

from chronosd.client.core import Core
from chronosd.client.outbox import OutboxTask
from chronosd.client.outbox.order import send_earlier_rows
from chronosd.client.outbox.sending import shorten_receipts_of
from chronosd.client.reporting import reporting
from chronosd.contrib.django.transactions.commit_callbacks import hook, is_in_test_case
from chronosd.contrib.django.transactions.outbox_databases import warn_if_overdue
from chronosd.contrib.django.transactions.outbox_rows import (
    delete_rows,
    insert_rows,
    table_of,
    without_waiting,
)
from chronosd.contrib.django.transactions.uncommitted_tasks import UncommittedTask

_log = logging.getLogger("chronosd.client")


class _Written(NamedTuple):
    task: OutboxTask
    seq: int
    """The number of the task's row; 0 if the task is only recorded."""
    is_joined: bool


def write(core: Core, alias: str, tasks: Sequence[OutboxTask], *, is_joined: bool = False) -> None:
    """Writes tasks to a database's outbox, unless they are only recorded, and sends them after the commit.

    With ``is_joined``, a row is deleted once it is sent, so that no other Redis is given its task. Other
    rows stay for the relay, which lets their tasks survive a failover that loses the last writes.
    """
    with reporting([task.draft for task in tasks]):
        rows = [task.row for task in tasks]
        seqs = [0] * len(rows) if core.is_recording else insert_rows(alias, rows)
    for task, seq in zip(tasks, seqs, strict=True):
        _send_at_commit(core, alias, _Written(task, seq, is_joined))


def _send_at_commit(core: Core, alias: str, written: _Written) -> None:
    connection, is_real, batch = connections[alias], not core.is_recording, _Batch(core, alias)
    if not connection.in_atomic_block:
        transaction.on_commit(partial(batch.send_alone, written), using=alias, robust=is_real)
        return
    hooks = connection.run_on_commit
    # `captureOnCommitCallbacks` expects one new callback, and a test must see an inline task's error.
    if is_alone := not is_real or is_in_test_case(connection):
        then = partial(batch.send_alone, written)
    else:
        last = getattr(hooks[-1][1], "__self__", None) if hooks else None
        if isinstance(last, _Batch) and last.core is core:
            batch = last
        else:
            hooks.append((set(), batch.send, True))  # only the tasks' own callbacks heed savepoints
        then = partial(batch.committed.append, written)
    waiting = UncommittedTask(written.task.draft, [alias], then, seq=written.seq, is_joined=written.is_joined)
    hooks.insert(len(hooks) - (not is_alone), hook(alias, partial(waiting.committed, alias)))


class _Batch:
    """Sends the tasks that were written in a row, without a commit callback of the application between."""

    def __init__(self, core: Core, alias: str) -> None:
        self.core, self._alias = core, alias
        self.committed: list[_Written] = []
        """The tasks that no rollback has undone. Their callbacks run before `send`."""

    def send_alone(self, written: _Written) -> None:
        self.committed = [written]
        self.send()

    def send(self) -> None:
        if not self.committed:
            return
        core = self.core
        if core.is_recording:
            core.send_committed([written.task for written in self.committed])
            return
        tasks = {written.seq: written.task for written in self.committed}
        core.send_committed(send_earlier_rows(core, tasks, table_of(self._alias), core.drive))
        self._delete_sent()
        warn_if_overdue(self._alias)

    def _delete_sent(self) -> None:
        # The relay reports a conflict in the row's column `error`.
        sent = {
            seq: task
            for task, seq, is_joined in self.committed
            if is_joined and task.draft.is_answered and task.draft.reply != "conflict"
        }
        if not sent:
            return
        try:
            with without_waiting(self._alias):
                delete_rows(self._alias, {seq: task.id for seq, task in sent.items()})
        except Error as error:
            _log.debug("a daemon will delete the outbox rows of the sent tasks: %s", error)
        else:
            shorten_receipts_of(self.core.dispatcher, (task.draft for task in sent.values()))
