"""Sends outbox tasks after their commit. A failure is only logged, because a relay sends them later."""

import logging
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from time import monotonic
from typing import Final
from weakref import WeakKeyDictionary

from chronosd.broker.commands import Need
from chronosd.broker.tasks.enqueue import Holder
from chronosd.broker.tasks.outbox import shorten_receipt
from chronosd.client.delivery import Batch, batched
from chronosd.client.dispatcher import Dispatcher
from chronosd.client.draft import Draft, Drafter, conflict, duplicate
from chronosd.client.outbox import OutboxTask
from chronosd.errors import BrokerError
from chronosd.wording import counted

_log = logging.getLogger("chronosd.client")

_BACKOFF_FACTOR: Final = 5
"""After a failed send, a client sends no outbox tasks for this many times the duration of that send.

Otherwise every commit would wait for an unresponsive Redis. The skipped tasks stay in the outbox table, and a
relay sends them.
"""

_backoff_until: WeakKeyDictionary[Drafter, float] = WeakKeyDictionary()
"""When each client's backoff after a failed send ends, in monotonic seconds, keyed by its drafter."""


def is_backing_off(drafter: Drafter) -> bool:
    """Whether the client of this drafter leaves outbox tasks to the relay, because a send has just failed."""
    return monotonic() < _backoff_until.get(drafter, 0.0)


def back_off(drafter: Drafter, started_at: float) -> None:
    """Makes a client leave outbox tasks to the relay for a while, after a send that began then has failed."""
    now = monotonic()
    _backoff_until[drafter] = now + _BACKOFF_FACTOR * (now - started_at)


def end_backoff(drafter: Drafter) -> None:
    """Lets a client send outbox tasks again, because Redis has answered."""
    _backoff_until.pop(drafter, None)


@contextmanager
def sending(drafter: Drafter, tasks: Iterable[OutboxTask]) -> Iterator[list[Batch]]:
    """Gives a ``with`` block the batches to send for the tasks of a committed transaction.

    The block's exceptions are logged and suppressed, because a daemon will send the tasks from the outbox
    table.
    """
    tasks, started_at = list(tasks), monotonic()
    if undeclared := sum(task.lacks_declarations for task in tasks):
        _log_unsent(undeclared, "the declared options could not be read")
        tasks = [task for task in tasks if not task.lacks_declarations]
    if is_backing_off(drafter):
        tasks = []
    batches = list(batched(task.draft for task in tasks))
    try:
        yield batches
    except Exception as error:  # The transaction is committed, so the application's request must not fail.
        _log_unsent(len(tasks), error)
        return
    unsent = [task.draft for task in tasks if isinstance(task.draft.reply, BrokerError)]
    if unsent:
        back_off(drafter, started_at)
        _log_unsent(len(unsent), unsent[0].reply)
    log_refusals(tasks)


def _log_unsent(count: int, reason: object) -> None:
    _log.warning("could not send %s to Redis; a daemon will retry: %s", counted(count, "task"), reason)


def log_refusals(tasks: Iterable[OutboxTask]) -> None:
    """Logs a warning for each task that Redis has rejected, because its id or unique lock was in use."""
    for task in tasks:
        if (problem := refusal(task.draft)) is not None:
            _log.warning("task %s was not enqueued: %s", task.id, problem)


def refusal(draft: Draft) -> str | None:
    """Explains why Redis has rejected a task as a duplicate or an id conflict; None if it has not."""
    if isinstance(draft.reply, Holder):
        return str(duplicate(draft, draft.reply))
    return str(conflict(draft)) if draft.reply == "conflict" else None


def shorten_receipts_of(dispatcher: Dispatcher, drafts: Iterable[Draft]) -> None:
    """Shortens the receipts of sent tasks that have no outbox row any more.

    The receipt of a debounced call lasts while the task into which it was merged may be waiting.
    """
    commands = []
    for draft in drafts:
        flow = draft.new.flow
        waits_ms = draft.new.delay_ms + flow.debounce_max_ms if flow and flow.debounce else 0
        commands.append(shorten_receipt(draft.queue, draft.receipt, waits_ms).with_need(Need.OPTIONAL))
    if commands:
        with suppress(BrokerError):  # the receipts then expire later
            dispatcher.runner.run_many(commands)
