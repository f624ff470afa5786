"""Writes tasks to the outbox of a Django database, and sends them after its commit."""

import logging
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from django.db import Error, connections, transaction

from chronosd.broker.commands import send, send_all
from chronosd.broker.tasks.outbox import is_ordered, read_receipt
from chronosd.client.client import Client
from chronosd.client.delivery import batched
from chronosd.client.draft import Draft
from chronosd.client.outbox import OutboxRow, OutboxTask, draft_of_row, is_backing_off, shorten_receipts_of
from chronosd.client.reporting import reporting
from chronosd.contrib.django.commits import hook, is_in_test_case
from chronosd.contrib.django.outbox import warn_if_overdue
from chronosd.contrib.django.rows import delete_rows, insert_row, rows_of_key, without_waiting
from chronosd.contrib.django.uncommitted import UncommittedTask
from chronosd.contrib.outbox import Outbox
from chronosd.errors import BrokerError, ChronosError

_log = logging.getLogger("chronosd.client")


class _Written(NamedTuple):
    task: OutboxTask
    seq: int
    is_joined: bool


def write(client: Client, alias: str, task: OutboxTask, *, is_joined: bool = False) -> None:
    """Writes a task to a database's outbox, unless it is only recorded, and sends it after the commit.

    With ``is_joined``, the row is deleted once it is sent, so that no other Redis is given its task. Other
    rows stay for the relay, which lets their tasks survive a failover that loses the last writes.
    """
    connection, is_real = connections[alias], not client.core.is_recording
    with reporting([task.draft]):
        seq = insert_row(alias, task.row) if is_real else None
    batch, written = _Batch(client, alias), _Written(task, seq or 0, is_joined)
    if not connection.in_atomic_block:
        transaction.on_commit(partial(batch.send_alone, written), using=alias, robust=is_real)
        return
    hooks = connection.run_on_commit
    # `captureOnCommitCallbacks` expects one new callback, and a test must see an inline task's error.
    if is_alone := not is_real or is_in_test_case(connection):
        then = partial(batch.send_alone, written)
    else:
        last = getattr(hooks[-1][1], "__self__", None) if hooks else None
        if isinstance(last, _Batch) and last.client.core is client.core:
            batch = last
        else:
            hooks.append((set(), batch.send, True))  # only the tasks' own callbacks heed savepoints
        then = partial(batch.committed.append, written)
    waiting = UncommittedTask(task.draft, [alias], then, seq=seq, is_joined=is_joined)
    hooks.insert(len(hooks) - (not is_alone), hook(alias, partial(waiting.committed, alias)))


class _Batch:
    """Sends the tasks that were written in a row, without a commit callback of the application between."""

    def __init__(self, client: Client, alias: str) -> None:
        self.client, self._alias = client, alias
        self.committed: list[_Written] = []
        """The tasks that no rollback has undone. Their callbacks run before `send`."""

    def send_alone(self, written: _Written) -> None:
        self.committed = [written]
        self.send()

    def send(self) -> None:
        if not self.committed:
            return
        if self.client.core.is_recording:
            Outbox(self.client).send([written.task for written in self.committed])
            return
        Outbox(self.client).send([written.task for written in self._in_order()])
        self._delete_sent()
        warn_if_overdue(self._alias)

    def _in_order(self) -> list[_Written]:
        """Sends the earlier rows of the tasks' ordered keys. Returns the tasks that may follow now.

        A transaction that has committed earlier may not have sent its task yet, or may have failed to.
        """
        firsts = {_line_of(written.task.draft): written for written in reversed(self.committed)}
        firsts.pop(None, None)
        if not firsts or is_backing_off(self.client.core.drafter):
            return self.committed
        core, blocked = self.client.core, set()
        queues = {written.task.queue: written.task.draft.queue for written in firsts.values()}
        try:
            replies = core.drive(send_all([is_ordered(queue) for queue in queues.values()]))
            ordered = {name for name, reply in zip(queues, replies, strict=True) if reply}
            for line, first in firsts.items():
                if first.task.queue in ordered and not self._send_earlier(first):
                    blocked.add(line)
        except BrokerError, Error:
            blocked = set(firsts)
        if blocked:
            _log.warning("could not send the earlier tasks of a key; a daemon will send all of them in order")
        return [written for written in self.committed if _line_of(written.task.draft) not in blocked]

    def _send_earlier(self, first: _Written) -> bool:
        """Sends the rows that precede a task in its key. Returns whether Redis has answered for all."""
        core, line = self.client.core, _line_of(first.task.draft)
        assert line is not None
        if not (newest := rows_of_key(self._alias, line[1], before=first.seq, most=1)):
            return True
        for draft in _drafts(newest, line):
            if core.drive(send(read_receipt(draft.queue, draft.receipt))) is not None:
                return True  # its sender has sent the rows before it
        drafts = list(_drafts(rows_of_key(self._alias, line[1], before=first.seq)[::-1], line))
        core.dispatcher.deliver(list(batched(drafts)))
        return not any(isinstance(draft.reply, BrokerError) for draft in drafts)

    def _delete_sent(self) -> None:
        # The relay reports a conflict in the row's column `error`.
        sent = {
            seq: task.draft
            for task, seq, is_joined in self.committed
            if is_joined and task.draft.is_answered and task.draft.reply != "conflict"
        }
        if not sent:
            return
        try:
            with without_waiting(self._alias):
                delete_rows(self._alias, {seq: draft.new.id for seq, draft in sent.items()})
        except Error as error:
            _log.debug("a daemon will delete the outbox rows of the sent tasks: %s", error)
        else:
            shorten_receipts_of(self.client.core, sent.values())


def _line_of(draft: Draft) -> tuple[str, str] | None:
    """Returns the Redis key of a task's stream and the task's key; None if it has no key."""
    flow = draft.new.flow
    return (draft.queue.stream, flow.key) if flow and flow.key else None


def _drafts(rows: Sequence[OutboxRow], line: tuple[str, str]) -> Iterator[Draft]:
    for row in rows:
        with suppress(ChronosError):  # the relay reports an invalid row
            if _line_of(draft := draft_of_row(row)) == line:
                yield draft
