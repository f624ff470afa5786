"""Storing tasks that come from an outbox: a table in the application's database.

The application writes a task into the table with its own transaction, and sends it after the commit. Some
seconds later a relay sends the tasks that are still in the table, and deletes their rows. Both may send the
same task, because each can die at any moment. So the script that stores a task also stores a receipt, and
does nothing if there is one.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from chronosd.broker.commands import Command, call, redis_command
from chronosd.broker.keys import QueueKeys
from chronosd.broker.tasks.enqueue import EnqueueReply, NewTask, long_form, replies_of

RECEIPT_S: Final = 7 * 86_400
"""How long a receipt is kept while the task may be in the table."""

LAST_RECEIPT_S: Final = 600
"""How long it is kept once the task is deleted there: the application may have been stopped just before it
sent the task."""


def enqueue_from_outbox(
    queue: QueueKeys, tasks: Sequence[NewTask], receipts: Sequence[str]
) -> Command[list[EnqueueReply]]:
    """Stores tasks, each with the name of its receipt. Returns for each what
    :func:`~chronosd.broker.tasks.enqueue.enqueue` does, or ``sent``: it was stored before. A task
    that was refused before gets the same refusal."""
    args: list[Any] = [queue.task_prefix, RECEIPT_S * 1000, queue.flow]
    for task, receipt in zip(tasks, receipts, strict=True):
        args += (*long_form(task), queue.receipt(receipt))
    return call("enqueue_from_outbox", (queue.stream, *queue.sets), args, replies_of)


def shorten_receipts(queue: QueueKeys, receipts: Iterable[str]) -> list[Command[Any]]:
    """Keeps receipts only a little longer, because their tasks are deleted from the table."""
    return [redis_command("PEXPIRE", queue.receipt(receipt), LAST_RECEIPT_S * 1000) for receipt in receipts]
