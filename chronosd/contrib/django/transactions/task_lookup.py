"""The tasks that a transaction has enqueued, but that Redis does not know under their ids."""

from collections.abc import Iterator
from contextlib import suppress
from time import monotonic
from typing import Any

from django.apps import apps
from django.db import connections

from chronosd.broker.admin.inspect import check_id
from chronosd.broker.commands import send, send_all
from chronosd.broker.tasks.outbox import read_receipt, withdraw
from chronosd.client.core import Core
from chronosd.client.draft import Draft
from chronosd.client.outbox import OutboxRow
from chronosd.client.outbox.encoding import Declaring, draft_of_row
from chronosd.client.polling import Poller
from chronosd.client.status import TaskStatus, queues_named
from chronosd.client.transactions import Cancels, Unsent
from chronosd.contrib.django.transactions.commit_callbacks import is_broken
from chronosd.contrib.django.transactions.outbox_databases import has_app, outboxes
from chronosd.contrib.django.transactions.outbox_rows import closing_new_connections, rows_of_task
from chronosd.contrib.django.transactions.uncommitted_tasks import (
    is_of_any_thread,
    of_another_thread,
    own_task,
    root_of,
)
from chronosd.errors import BrokerUnavailable, InvalidTask, MessageError, PayloadTooLarge, TaskNotFound
from chronosd.task import State


def may_wait(task_id: str) -> bool:
    """Implements `chronosd.client.transactions.Transactions.may_wait`."""
    return is_of_any_thread(task_id) or (apps.ready and has_app())


def unsent_status(
    core: Core, known: TaskStatus[Any], queue: str | None, type_: Any, kind: str | None
) -> TaskStatus[Any]:
    """Returns the status of a task that waits for a commit or the relay, or was merged into another task.

    For any other id, it returns ``known``, the status in Redis, which may be that of an earlier task with the
    id. Raises the errors of `chronosd.Client.status`.
    """
    if not _is_valid(task_id := known.id):
        return known
    draft = unsent_draft(core, task_id, queue)
    if draft and draft.workflow_id:
        return TaskStatus(task_id, State.PENDING)
    if draft and kind in (None, draft.kind) and queue in (None, draft.queue.name):
        return TaskStatus(task_id, draft.state)
    # Since Redis was read, the relay may have replaced an ended task, and deleted the row.
    if sent_as := task_id if known.state else _sent_as(core, task_id, queue):
        status = core.drive(core.status(sent_as, queue, type_, kind))
        return status if status.state else known
    return known


def _sent_as(core: Core, task_id: str, queue: str | None) -> str:
    """Returns the id under which an outbox row was sent, perhaps just now; empty if it has no receipt."""
    if core.is_recording:
        return ""
    queues = core.drive(queues_named(core.namespace, queue, Poller(monotonic() + core.settings.timeout_s)))
    receipts = core.drive(send_all([read_receipt(keys, root_of(task_id)) for keys in queues]))
    return next((receipt.merged_id or task_id for receipt in receipts if receipt is not None), "")


def unsent_draft(core: Core, task_id: str, queue: str | None) -> Draft | None:
    """Returns the task with this id, or its workflow, if it waits for a commit or the relay.

    Raises InvalidTask if its own transaction polls it, and BrokerError.
    """
    if own := own_task(task_id, queue):
        own.note_poll()
        return own.draft
    return of_another_thread(task_id) or next(_unsent_rows(core, task_id, queue), None)


def reach_unsent(core: Core, task_id: str, queue: str | None, cancels: Cancels, is_known: bool) -> Unsent:
    """Implements `chronosd.client.transactions.Transactions.reach_unsent`."""
    if not _is_valid(task_id):
        return Unsent()
    own = own_task(task_id, queue)
    if not (drafts := [own.draft] if own else [*_unsent_rows(core, task_id, queue)]):
        return Unsent() if is_known else Unsent(sent_as=_sent_as(core, task_id, queue))
    if cancels != ("workflow" if drafts[0].workflow_id else "task"):
        problem = f"task {task_id!r} is in the outbox, and no daemon has sent it yet; try again later"
        raise own.too_early() if own else BrokerUnavailable(problem)
    if own:
        own.withdraw()
    elif not all(core.drive(send_all([withdraw(draft.queue, draft.receipt) for draft in drafts]))):
        return Unsent(sent_as=task_id)  # just now
    return Unsent(withdrawn=len(drafts[0].group.drafts) if drafts[0].group else 1)


def _is_valid(task_id: str) -> bool:
    try:
        check_id(task_id)
    except TaskNotFound:
        return False
    return True


def _unsent_rows(core: Core, task_id: str, queue: str | None) -> Iterator[Draft]:
    for row in () if core.is_recording else _rows(core, task_id):
        try:
            draft = draft_of_row(row, Declaring(core))
        except InvalidTask, MessageError, PayloadTooLarge:  # the relay reports an invalid row
            continue
        is_meant = draft.workflow_id or (row.task_id == task_id and queue in (None, draft.queue.name))
        is_own = draft.queue.namespace.prefix == core.namespace.prefix
        if is_meant and is_own and core.drive(send(read_receipt(draft.queue, draft.receipt))) is None:
            yield draft


def _rows(core: Core, task_id: str) -> list[OutboxRow]:
    rows = []
    with closing_new_connections():
        for alias in outboxes(core):
            # A database that is down, or that a test forbids, must not fail a call that needs only Redis.
            with suppress(Exception):
                if not is_broken(connections[alias]):
                    rows += rows_of_task(alias, {task_id, root_of(task_id)})
    return rows
