"""Enqueueing inside ``transaction.atomic``, which takes effect at the commit.

Unlike ``transaction="alias"``, it accepts every call that is valid outside a transaction, and raises the same
errors at the call, where they still roll the transaction back. It uses the outbox if it can, and otherwise
sends the tasks after the last commit: see ``send_without_outbox``.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

from django.db import DEFAULT_DB_ALIAS, DatabaseError, connections

from chronosd.broker.tasks.enqueue import Holder
from chronosd.client.core import BaseClient, Core
from chronosd.client.delivery import Bulk, accepted
from chronosd.client.draft import Draft, Given, TaskInfo, given_of
from chronosd.client.outbox.conflicts import rejections
from chronosd.client.outbox.encoding import draft_outbox_task, lacks_declarations, workflow_task
from chronosd.client.outbox.order import has_key
from chronosd.client.workflows import Chain, Group, tasks_of
from chronosd.client.workflows.drafts import Context, draft_workflow
from chronosd.contrib.django.transactions.commit_callbacks import can_commit, in_transaction
from chronosd.contrib.django.transactions.outbox_databases import is_relayed
from chronosd.contrib.django.transactions.send_with_outbox import write
from chronosd.contrib.django.transactions.send_without_outbox import (
    JoinedTask,
    refuse_ordered_keys,
    send_at_commit,
)
from chronosd.contrib.django.transactions.uncommitted_tasks import find, lock_of
from chronosd.errors import InvalidTask, PayloadTooLarge, TaskIdConflict
from chronosd.functions.default_client import is_default
from chronosd.handlers.kind import Call
from chronosd.headers import Headers


def can_join() -> bool:
    """Whether this thread's open transactions may still commit, and run their callbacks."""
    return all(map(can_commit, connections.all(initialized_only=True)))


def joins(client: BaseClient, parts: Iterable[object]) -> bool:
    """Whether a client's call waits for this thread's open transactions.

    Only a default client joins them, because another client's Redis may not be that of the table's relay.
    ``parts`` are the call's tasks, or its workflow. Raises InvalidTask if only some are to be sent at once.
    """
    if not (is_default(client) and can_join()):
        return False
    at_once: set[bool] = set()
    for part in parts:
        if isinstance(part, Chain | Group):
            at_once.update(task.is_at_once for task in tasks_of(part))
        else:
            kind = part[0] if isinstance(part, tuple | list) and part else part
            at_once.add(isinstance(kind, Call) and kind.is_at_once)
    if len(at_once) > 1:
        raise InvalidTask("transaction=False: inside atomic, set it for all tasks of a call, or for none")
    return True not in at_once


def join_task(core: Core, given: Given) -> TaskInfo:
    """Enqueues a task when this thread's open transactions have committed.

    Raises the errors of `chronosd.Client.enqueue`, and those of the database.
    """
    aliases = in_transaction()
    task = _drafted(core, given, _has_outbox(core, aliases))
    (rejection,) = _join(core, aliases, [task])
    try:
        return accepted(replace(task.draft, reply=rejection)) if rejection else task.draft.info
    except TaskIdConflict as error:
        if find((task.draft.queue.name, task.draft.new.id)):
            error.add_note("this transaction has enqueued it; using(transaction=False) sends a task at once")
        raise


def join_many(core: Core, calls: Iterable[Call | Sequence[Any]]) -> list[TaskInfo]:
    """Enqueues the tasks of an ``enqueue_many`` call as `join_task` does, but all together."""
    aliases, tasks = in_transaction(), []
    has_outbox = _has_outbox(core, aliases)
    for index, call in enumerate(calls):
        try:
            tasks.append(_drafted(core, given_of(call), has_outbox))
        except (InvalidTask, PayloadTooLarge) as error:
            raise type(error)(f"tasks[{index}]: {error}") from None
    if not any(rejected := _join(core, aliases, tasks)):
        return [task.draft.info for task in tasks]
    answered = zip((task.draft for task in tasks), rejected, strict=True)
    bulk = Bulk(replace(draft, reply=rejection or draft.state.label) for draft, rejection in answered)
    for batch in bulk.batches():
        bulk.add_replies(batch)
    return bulk.result()  # raises the error that the call would raise outside a transaction


def join_workflow(core: Core, workflow: Chain | Group, headers: Headers | None) -> Draft:
    """Enqueues a chain, or a group that has tasks, as `join_task` does. Returns its `draft_workflow`."""
    aliases, draft = in_transaction(), draft_workflow(core.drafter, workflow, Context.of_call(headers))
    stored = workflow_task(draft, workflow) if _has_outbox(core, aliases) else None
    _join(core, aliases, [JoinedTask(draft, None, stored)])
    return draft


def _has_outbox(core: Core, aliases: list[str]) -> bool:
    return not core.is_recording and DEFAULT_DB_ALIAS in aliases and is_relayed(DEFAULT_DB_ALIAS)


def _drafted(core: Core, given: Given, has_outbox: bool) -> JoinedTask:
    kind, args, options = given
    # Without any declarations, Redis is needed: the kind may declare a key.
    core.look_up(kind, for_outbox=has_outbox and not lacks_declarations(core.drafter, kind))
    if not has_outbox:
        return JoinedTask(core.drafter.draft(kind, args, **options), given, None)
    stored = draft_outbox_task(core.drafter, kind, args, options, allows_debounce_key=True)
    return JoinedTask(stored.draft, given, stored)


def _join(core: Core, aliases: list[str], tasks: Sequence[JoinedTask]) -> list[str | Holder]:
    """Makes tasks wait for the commit, except the rejected ones. Returns each task's rejection, if any."""
    stored = [task.stored for task in tasks if task.stored]
    has_rows = bool(stored) and len(aliases) == 1  # a row would be sent although another database rolls back
    # After the commit, an outage would lose a task without a row. And a row that waits for the relay would be
    # overtaken by the later calls of its key that are made outside a transaction.
    needs_redis = not has_rows or any(map(has_key, stored))
    rejected = _rejections(core, [task.draft for task in tasks], needs_redis=needs_redis)
    tasks = [task for task, rejection in zip(tasks, rejected, strict=True) if not rejection]
    if not has_rows:
        refuse_ordered_keys(core, tasks)
        send_at_commit(core, aliases, tasks)
        return rejected
    try:
        write(core, DEFAULT_DB_ALIAS, [task.stored for task in tasks if task.stored], is_joined=True)
    except DatabaseError as error:
        error.add_note("enqueue writes to the transaction's outbox; using(transaction=False) sends at once")
        raise
    return rejected


def _rejections(core: Core, drafts: Sequence[Draft], *, needs_redis: bool) -> list[str | Holder]:
    """Finds the drafts whose unique lock or id is in use: in the transaction, in this call, or in Redis."""
    rejected = rejections(core, drafts, needs_redis=needs_redis)
    in_call: dict[object, Draft] = {}

    def holder(key: object) -> Draft | None:
        return earlier.draft if (earlier := find(key)) else in_call.get(key)

    for index, draft in enumerate(drafts):
        if not (draft.new.lock or draft.new.is_custom):
            continue
        lock, name = lock_of(draft), (draft.queue.name, draft.new.id)
        if lock and (earlier := holder(lock)):
            rejected[index] = Holder(earlier.new.id, earlier.state)
        elif draft.new.is_custom and holder(name):
            rejected[index] = "conflict"
        elif not rejected[index]:
            in_call[lock] = in_call[name] = draft
    return rejected
