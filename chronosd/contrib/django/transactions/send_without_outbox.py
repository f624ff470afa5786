"""Sends the tasks of a transaction after its last commit, where no outbox row can hold them."""

import logging
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from django.db import DEFAULT_DB_ALIAS

from chronosd.client.core import Core
from chronosd.client.delivery import accepted, batched
from chronosd.client.draft import Draft, Given, new_id
from chronosd.client.outbox import OutboxTask
from chronosd.client.outbox.encoding import keys_of
from chronosd.client.outbox.order import may_be_ordered
from chronosd.client.outbox.sending import refusal, shorten_receipts_of
from chronosd.client.reporting import reporting
from chronosd.contrib.django.transactions.commit_callbacks import raising_after_callbacks
from chronosd.contrib.django.transactions.outbox_rows import insert_rows
from chronosd.contrib.django.transactions.uncommitted_tasks import UncommittedTask
from chronosd.errors import BrokerError, InvalidTask
from chronosd.wording import counted

_log = logging.getLogger("chronosd.client")


class JoinedTask(NamedTuple):
    """A task, chain or group that was enqueued inside ``atomic``."""

    draft: Draft
    given: Given | None
    """The arguments of a task's call, for a test's `RecordingClient`."""
    stored: OutboxTask | None
    """Its form for the outbox, if the default database is in the transaction and has the table."""


def refuse_ordered_keys(core: Core, tasks: Sequence[JoinedTask]) -> None:
    """Raises InvalidTask if a task has a key whose order may matter. Also raises BrokerError."""
    queues = {queue for task in tasks for queue, _ in keys_of(task.draft)}
    if not queues or core.is_recording:
        return
    if ordered := core.drive(may_be_ordered(core, queues)):
        raise InvalidTask(
            f"queue {min(ordered)!r} is ordered, or no daemon has served it yet, and without an outbox row a"
            " later transaction could overtake this task; make the call in transaction.on_commit, or enqueue"
            ' each task with using(transaction="ALIAS"), for the database that locks its key'
        )


def send_at_commit(core: Core, aliases: list[str], tasks: Sequence[JoinedTask]) -> None:
    """Sends the tasks of one call together, when all these databases have committed."""
    committed: list[JoinedTask] = []
    for task in tasks:
        later = [partial(_send_committed, core, committed)] if task is tasks[-1] else []
        UncommittedTask(task.draft, aliases, partial(committed.append, task)).register_first(*later)


def _send_committed(core: Core, committed: list[JoinedTask]) -> None:
    tasks, committed[:] = [*committed], []
    if tasks:
        with raising_after_callbacks():
            _send(core, tasks)
            _settle(core, tasks)


def _send(core: Core, tasks: list[JoinedTask]) -> None:
    drafts = [task.draft for task in tasks]
    if core.is_recording:
        for draft, given, _ in tasks:
            if draft.group:
                draft.reply = draft.state.label
                core.send_group(draft.group)
            else:
                core.send(draft, given)
        return
    if any(draft.new.flow and draft.new.flow.debounce for draft in drafts):
        for draft in drafts:  # a receipt names the task into which a call was merged
            draft.receipt = draft.receipt or (new_id() if draft.new.is_custom else draft.new.id)
    with reporting(drafts):
        for batch in batched(drafts):
            core.dispatcher.deliver([batch])
            if not batch.drafts[0].is_answered:
                return


def _settle(core: Core, tasks: list[JoinedTask]) -> None:
    """Leaves the unsent tasks to the relay if there is an outbox; otherwise raises their BrokerError."""
    for task in tasks:
        if problem := refusal(task.draft):  # another producer was faster since the call
            _log.warning("task %s was not enqueued: %s", task.draft.new.id, problem)
    if sent := [task.draft for task in tasks if task.draft.is_answered and task.draft.receipt]:
        shorten_receipts_of(core.dispatcher, sent)
    if not (unsent := [task for task in tasks if not task.draft.is_answered]):
        return
    failed = next(task.draft for task in unsent if isinstance(task.draft.reply, BrokerError))
    count = counted(len(unsent), "task")
    if rows := [task.stored.row for task in unsent if task.stored]:
        insert_rows(DEFAULT_DB_ALIAS, rows)
        _log.warning("could not send %s to Redis; a daemon will retry: %s", count, failed.reply)
        return
    # It is also logged, because the error of an application's callback would take its place.
    _log.error("%s (%s) may be lost after the commit: %s", count, failed.kind, failed.reply)
    try:
        accepted(failed)
    except BrokerError as error:
        error.add_note(f"the transaction has committed, but {count} without an outbox row could not be sent")
        raise
