"""Tasks in an outbox: the table ``chronosd_outbox`` of an application's database.

The application writes a task with the transaction that saves an order, say: either both are stored, or
neither. After the commit it sends the task to Redis. If it dies before that, or Redis does not answer, a
relay sends the task. If both send it, the second finds a receipt in Redis, and the task is not stored again.

This module converts between tasks and rows. `OutboxTask` is defined here because pickles name this module.
The other modules are::

    table                the definition of the table
    drivers              runs the SQL on the application's driver
    transactions         ``using(transaction=...)``: writes the row, and sends the task after the commit
    sqlalchemy_commits   detects that commit in SQLAlchemy
    relay                sends the rows that remain
"""

from __future__ import annotations

import logging
import math
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cache
from hashlib import sha256
from time import monotonic, time
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

import orjson

from chronosd import headers
from chronosd.broker.message import MAX_PAYLOAD, decode
from chronosd.broker.tasks.enqueue import Holder, NewTask
from chronosd.broker.tasks.options import HASH_OPTIONS, OPTIONS, Flow, FlowOptions, at_ms_of
from chronosd.client.delivery import Batch, batched
from chronosd.client.draft import NO_ARGS, Draft, Drafter, TaskInfo, conflict, duplicate, new_id, options_of
from chronosd.client.options import is_set, known_options
from chronosd.errors import BrokerError, InvalidTask
from chronosd.values.fingerprint import fingerprint
from chronosd.values.payload import decode_args
from chronosd.wording import counted

_log = logging.getLogger("chronosd.client")

_ROW_OPTIONS: Final = OPTIONS.keys() - {
    "delay",
    "task_id",
    "headers",
    "timeout",
    *FlowOptions.__annotations__,
}
"""The options that a row has as they were given."""

_FINGERPRINT = re.compile(r'"fingerprint: ([0-9a-f]{64})":null')
_DEFAULTS = re.compile(r'"defaults: ([^"]*)":null\}$')
"""Finds the marks of default arguments in the text of `_context_of`."""

_BACKOFF_FACTOR: Final = 5
"""After a call without an answer, the application sends nothing for five times as long as it waited.
Otherwise each of its requests would wait while Redis does not answer. The relay sends those tasks."""

_backoff_until: WeakKeyDictionary[Drafter, float] = WeakKeyDictionary()
"""The monotonic end of that backoff, by the drafter of each client."""


class OutboxRow(NamedTuple):
    """What the application writes into the table."""

    created_at: float
    """Unix seconds."""
    task_id: str
    kind: str
    args: str
    """JSON, as it is stored with the task."""
    options: str
    """JSON: the options of the enqueue call that differ from the defaults, durations and instants in seconds;
    also ``namespace``, the instant ``expires_at``, for a task with an id of its own the name of its
    ``receipt``, and the ``digest`` for ``unique`` or ``debounce`` if that is not the SHA-256 of ``args``."""


class UnknownOption(InvalidTask):
    """A row has an option that this version does not know; a newer one may have written it."""


@dataclass(frozen=True, slots=True)
class OutboxTask(TaskInfo):
    """A task that was written into the outbox."""

    row: OutboxRow = field(repr=False)
    draft: Draft = field(repr=False, compare=False)
    call: tuple[Any, Any, Mapping[str, Any]] = field(default=("", NO_ARGS, {}), repr=False, compare=False)
    """Its kind, arguments and options, for a recording client."""


def draft_outbox_task(drafter: Drafter, kind: Any, args: Any, options: Mapping[str, Any]) -> OutboxTask:
    """Checks a task as ``enqueue`` does, and makes its row. Raises InvalidTask, PayloadTooLarge."""
    declared, declared_args = drafter.declared(kind, args, options)
    draft = drafter.draft(declared, declared_args, **options)
    options, now = options_of(declared, options), time()
    check_for_outbox(options)
    new = draft.new = _with_instants(draft.new, math.ceil(now * 1000))
    # the id of a random task is used once, but one that the application chose may come again
    draft.receipt = new_id() if new.is_custom else new.id
    message, digest = decode(new.msg), draft.digest
    stored: dict[str, Any] = {
        **{name: value for name, value in options.items() if name in _ROW_OPTIONS},
        "namespace": drafter.namespace.prefix,
        "queue": draft.queue.name,
        "max_retry": draft.max_retry,
        "at": None if new.at_ms is None else new.at_ms / 1000,
        "unique": new.lock_ms / 1000 or None,
        "retention": draft.retention or None,
        # An earlier relay leaves a row with this option in the table. It must not send the task without it.
        "reuse_id": None if new.may_reuse_id else False,
        **_flow_options(new),
        "trace": _context_of(draft, message.payload) or None,
        "receipt": draft.receipt if new.is_custom else None,
        "digest": digest if digest and digest != sha256(message.payload).hexdigest() else None,
    }
    text = orjson.dumps(
        {name: value for name, value in stored.items() if value is not None}, timedelta.total_seconds
    ).decode()
    row = OutboxRow(now, new.id, draft.kind, message.payload.decode(), text)
    return OutboxTask(
        new.id,
        draft.kind,
        draft.queue.name,
        draft.state,
        draft.max_retry,
        draft.retention,
        row,
        draft,
        (kind, args, options),
    )


def check_for_outbox(options: Mapping[str, Any]) -> None:
    """Raises InvalidTask for options that a task in an outbox cannot have."""
    if is_set(options.get("debounce")) and is_set(options.get("debounce_key")):
        raise InvalidTask(
            "debounce_key: not supported in an outbox, because a row that is relayed late would restore"
            " older arguments; pass only an id as the argument, and debounce_key=False if the kind sets it"
        )


def _with_instants(task: NewTask, now_ms: int) -> NewTask:
    """Delay and expiry count from now, and not from when the task is sent. A debounce counts from then."""
    if task.flow and (in_ms := task.flow.expires_in_ms):
        task = task._replace(flow=task.flow._replace(expires_in_ms=0, expires_at_ms=now_ms + in_ms))
    if task.delay_ms and not (task.flow and task.flow.debounce):
        task = task._replace(delay_ms=0, at_ms=now_ms + task.delay_ms)
    return task


def _context_of(draft: Draft, payload: bytes) -> str:
    """The trace context, headers, fingerprint and marks of default arguments, as one text.

    Earlier relays would refuse a row with more options. They ignore a header without a value.
    """
    task, encoded, notes = draft.new, draft.new.headers, []
    if draft.fingerprint and draft.fingerprint != fingerprint(payload):
        notes.append(f"fingerprint: {draft.fingerprint}")
    if task.defaults:
        notes.append(f"defaults: {task.defaults}")
    if notes:
        encoded = orjson.dumps({**headers.decode(encoded), **dict.fromkeys(notes)}).decode()
    return headers.attach(task.trace, encoded)


def _flow_options(task: NewTask) -> dict[str, Any]:
    flow = task.flow or Flow()
    return {
        **{option.name: getattr(flow, option.name) or None for option in HASH_OPTIONS},
        "expires_at": flow.expires_at_ms / 1000 or None,
        "timeout": flow.timeout_ms / 1000 or None,
        "debounce": task.delay_ms / 1000 if flow.debounce else None,
        "debounce_max": flow.debounce_max_ms / 1000 if flow.debounce else None,
    }


def draft_of_row(row: OutboxRow) -> Draft:
    """The task of a row. Raises UnknownOption, InvalidTask, MessageError: other programs may write rows."""
    try:
        options = orjson.loads(row.options)
        namespace, receipt = options.pop("namespace"), options.pop("receipt", None)
        context = str(options.pop("trace", ""))
        trace, stored_headers = headers.detach(context.encode())
        digest, expires_at = options.pop("digest", None), options.pop("expires_at", None)
    except (ValueError, KeyError, TypeError, AttributeError) as exc:
        raise InvalidTask(f"options: must be a JSON object with a namespace ({exc})") from None
    try:
        known_options(options)
    except InvalidTask as exc:
        raise UnknownOption(str(exc).partition(";")[0]) from None
    check_for_outbox(options)
    if digest is not None and not re.fullmatch("[0-9a-f]{64}", str(digest)):
        raise InvalidTask("options: digest must be 64 hexadecimal digits")
    payload = row.args.encode()
    decode_args(payload)
    options["_id" if receipt is None else "task_id"] = row.task_id
    options["_headers"] = headers.encode({**stored_headers, **headers.checked(options.get("headers") or {})})
    if noted := _FINGERPRINT.search(context):
        options["_fingerprint"] = noted[1]
    draft = _drafter(namespace).draft(row.kind, _payload=payload, _trace=trace, _digest=digest, **options)
    draft.receipt = receipt or row.task_id
    if marks := _DEFAULTS.search(context):
        draft.new = draft.new._replace(defaults=marks[1])
    if expires_at is not None:  # not as an option: by now it may be earlier than the task is due
        flow = (draft.new.flow or Flow())._replace(expires_at_ms=at_ms_of(expires_at, "expires_at") or 1)
        draft.new = draft.new._replace(flow=flow)
    return draft


def with_new_receipt(options: str) -> str:
    """The options of a row, changed so that Redis takes it for a row that was never sent."""
    return orjson.dumps(orjson.loads(options) | {"receipt": new_id()}).decode()


@cache
def _drafter(namespace: str) -> Drafter:
    # without a limit of its own: the application has checked the size
    return Drafter(namespace, MAX_PAYLOAD)


@contextmanager
def sending(drafter: Drafter, tasks: Iterable[OutboxTask]) -> Iterator[list[Batch]]:
    """Around the delivery of tasks whose transaction has been committed: yields the batches to deliver.

    What fails in the block is logged and not raised: the relay sends it.
    """
    tasks, started_at = list(tasks), monotonic()
    if started_at < _backoff_until.get(drafter, 0.0):
        tasks = []
    batches = list(batched(task.draft for task in tasks))
    try:
        yield batches
    except Exception as error:  # the transaction is committed, so its request has to succeed
        _log.warning(
            "could not send %s to Redis; a daemon will retry: %s", counted(len(tasks), "task"), error
        )
        return
    unsent = [task.draft for task in tasks if isinstance(task.draft.reply, BrokerError)]
    if unsent:
        now = monotonic()
        _backoff_until[drafter] = now + _BACKOFF_FACTOR * (now - started_at)
        _log.warning(
            "could not send %s to Redis; a daemon will retry: %s",
            counted(len(unsent), "task"),
            unsent[0].reply,
        )
    log_refusals(tasks)


def log_refusals(tasks: Iterable[OutboxTask]) -> None:
    """Warns of each task whose id or unique lock was in use."""
    for task in tasks:
        if (problem := refusal(task.draft)) is not None:
            _log.warning("task %s was not enqueued: %s", task.id, problem)


def refusal(draft: Draft) -> str | None:
    """Why Redis has rejected a task, such as a duplicate; None if it has not."""
    if isinstance(draft.reply, Holder):
        return str(duplicate(draft, draft.reply))
    return str(conflict(draft)) if draft.reply == "conflict" else None
