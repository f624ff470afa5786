"""Converts tasks, chains and groups to outbox rows, and back. `OutboxRow` describes the format."""

import math
import re
from collections.abc import Mapping
from dataclasses import replace
from datetime import timedelta
from functools import cache
from hashlib import sha256
from time import time
from typing import Any, Final

import orjson

from chronosd import headers
from chronosd.broker.message import MAX_PAYLOAD, decode
from chronosd.broker.tasks.enqueue import NewTask
from chronosd.broker.tasks.options import HASH_OPTIONS, OPTIONS, Flow, FlowOptions, at_ms_of
from chronosd.client.core import Core
from chronosd.client.draft import Draft, Drafter, new_id, options_of
from chronosd.client.options import is_set, known_options
from chronosd.client.outbox import OutboxRow, OutboxTask
from chronosd.client.outbox.table import SEVERAL_KEYS
from chronosd.client.workflows import Chain, Group
from chronosd.client.workflows.drafts import Context, draft_workflow
from chronosd.client.workflows.stored import decode_workflow, encode_workflow
from chronosd.errors import InvalidTask
from chronosd.handlers.kind import Call
from chronosd.values.fingerprint import fingerprint
from chronosd.values.payload import decode_args

_ROW_OPTIONS: Final = OPTIONS.keys() - {
    "delay",
    "task_id",
    "headers",
    "timeout",
    *FlowOptions.__annotations__,
}
"""The enqueue options that an outbox row takes over from the call."""

_FINGERPRINT = re.compile(r'"fingerprint: ([0-9a-f]{64})":null')
_DEFAULTS = re.compile(r'"defaults: ([^"]*)":null\}$')
"""Extracts the names of the arguments that were left to their defaults from an outbox row's headers."""


class UnknownOption(InvalidTask):
    """An outbox row has an option that this version does not know, perhaps from a newer version."""


def draft_outbox_task(
    drafter: Drafter, kind: Any, args: Any, options: Mapping[str, Any], *, allows_debounce_key: bool = False
) -> OutboxTask:
    """Validates a task as ``enqueue`` does, and builds its outbox row.

    A caller that allows ``debounce_key`` must check that Redis is available, and send the row with ``order``.
    Raises InvalidTask, PayloadTooLarge.
    """
    declared, declared_args = drafter.declared(kind, args, options)
    draft = drafter.draft(declared, declared_args, **options)
    options, now = options_of(declared, options), time()
    undeclared = lacks_declarations(drafter, kind)
    if undeclared or not allows_debounce_key:
        _refuse_debounce_key(options)
    new = draft.new = _with_instants(draft.new, math.ceil(now * 1000))
    # A random id is used only once, so it can name the receipt. A custom id may be used again.
    draft.receipt = new_id() if new.is_custom else new.id
    payload, digest = (declared if isinstance(declared, Call) else decode(new.msg)).payload, draft.digest
    stored: dict[str, Any] = {
        **{name: value for name, value in options.items() if name in _ROW_OPTIONS},
        "namespace": drafter.namespace.prefix,
        "queue": draft.queue.name,
        "max_retry": draft.max_retry,
        "at": None if new.at_ms is None else new.at_ms / 1000,
        "unique": new.lock_ms / 1000 or None,
        "retention": draft.retention or None,
        "reuse_id": None if new.may_reuse_id else False,
        **_flow_options(new),
        "debounced_by": {"key": _debounce_hash(draft)} if has_debounce_key(options) else None,
        "trace": _context_of(draft, payload) or None,
        "receipt": draft.receipt if new.is_custom else None,
        "digest": digest if digest and digest != sha256(payload).hexdigest() else None,
    }
    if undeclared:
        stored = _for_declarations(stored, options)
    text = orjson.dumps(
        {name: value for name, value in stored.items() if value is not None}, timedelta.total_seconds
    ).decode()
    row = OutboxRow(now, new.id, draft.kind, payload.decode(), text)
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
        undeclared,
    )


def lacks_declarations(drafter: Drafter, kind: Any) -> bool:
    """Whether a task is enqueued by name, and its client has never been able to read the declared options."""
    return drafter.catalog.kinds is None and drafter.catalog.is_stale(kind)


def workflow_task(draft: Draft, workflow: Chain | Group) -> OutboxTask:
    """Builds the outbox row of a chain or group, given its `draft_workflow`."""
    new, draft.receipt = draft.new, draft.workflow_id
    keys = sorted(keys_of(draft))
    about: dict[str, Any] = {"key": SEVERAL_KEYS} if len({key for _, key in keys}) > 1 else {}
    about["keys"] = [{"key": key, "queue": queue} for queue, key in keys]
    options = {"namespace": draft.queue.namespace.prefix, "workflow": about}
    text = orjson.dumps(options | {"trace": headers.attach(new.trace, new.headers)}).decode()
    row = OutboxRow(time(), draft.workflow_id, draft.kind, encode_workflow(workflow), text)
    return OutboxTask(
        row.task_id, draft.kind, draft.queue.name, draft.state, draft.max_retry, draft.retention, row, draft
    )


def keys_of(draft: Draft) -> set[tuple[str, str]]:
    """Returns the queue and the key of a draft's task, or of its group's members, as far as they have one."""
    if draft.group:
        return set(draft.group.keys)
    return {(draft.queue.name, flow.key)} if (flow := draft.new.flow) and flow.key else set()


def _for_declarations(stored: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Marks a row's options for the relay, and reduces them to those that must override declared ones."""
    always = ("namespace", "at", "expires_at", "trace", "receipt")
    kept = {name: value for name, value in stored.items() if name in always or given.get(name) is not None}
    # such as unique=False and retention=0, which a row otherwise omits
    turned_off = {name: value for name, value in given.items() if value in (False, timedelta())}
    return {**kept, **turned_off, "declarations": True}


def has_debounce_key(options: Mapping[str, Any]) -> bool:
    """Whether a call with these options is debounced by a key, and not by its arguments."""
    return is_set(options.get("debounce")) and is_set(options.get("debounce_key"))


def _refuse_debounce_key(options: Mapping[str, Any]) -> None:
    if has_debounce_key(options):
        raise InvalidTask(
            "debounce_key: not supported in an outbox, because a row that is relayed late would restore"
            " older arguments; pass only an id as the argument, and debounce_key=False if the kind sets it"
        )


def _debounce_hash(draft: Draft) -> str:
    return (draft.new.flow or Flow()).debounce.removeprefix(draft.queue.debounce(""))


def _with_instants(task: NewTask, now_ms: int) -> NewTask:
    """Converts a task's delay and expiry to absolute times, so that they count from now, not from the send.

    The delay of a debounced task stays relative, and counts from the send.
    """
    if task.flow and (in_ms := task.flow.expires_in_ms):
        task = task._replace(flow=task.flow._replace(expires_in_ms=0, expires_at_ms=now_ms + in_ms))
    if task.delay_ms and not (task.flow and task.flow.debounce):
        task = task._replace(delay_ms=0, at_ms=now_ms + task.delay_ms)
    return task


def _context_of(draft: Draft, payload: bytes) -> str:
    """Encodes a task's trace context and headers for its outbox row.

    If necessary, it adds the arguments' fingerprint, and the names of the arguments left to their defaults.
    """
    task, encoded, notes = draft.new, draft.new.headers, []
    if draft.fingerprint and draft.fingerprint != fingerprint(payload):
        notes.append(f"fingerprint: {draft.fingerprint}")
    if task.defaults:
        notes.append(f"defaults: {task.defaults}")
    if notes:
        # Each note becomes the name of a header whose value is null.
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


class Declaring:
    """Reads the declared options that outbox rows lack, through a client's `Core`."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._drafters: dict[str, Drafter] = {}

    def drafter(self, namespace: str, kind: str) -> Drafter:
        """Returns a drafter that knows the kind's declared options in a namespace. Raises BrokerError."""
        core = self._core
        if namespace not in self._drafters:
            self._drafters[namespace] = Drafter(
                namespace, MAX_PAYLOAD, is_cluster=core.namespace.is_cluster, declarations=True
            )
        catalog = self._drafters[namespace].catalog
        if catalog.is_stale(kind):
            core.drive(catalog.read(core.settings.timeout_s))
        return self._drafters[namespace]


def draft_of_row(row: OutboxRow, declaring: Declaring | None = None) -> Draft:
    """Rebuilds a task's draft from its outbox row.

    For a row that lacks its declared options, ``declaring`` reads them, or raises BrokerError. Without it,
    such a row has an unknown option.

    Raises UnknownOption, InvalidTask or MessageError for an invalid row, which another program may have
    written.
    """
    try:
        options = orjson.loads(row.options)
        namespace, receipt = options.pop("namespace"), options.pop("receipt", None)
        context = str(options.pop("trace", ""))
        trace, stored_headers = headers.detach(context.encode())
        digest, expires_at = options.pop("digest", None), options.pop("expires_at", None)
        undeclared = declaring and options.pop("declarations", False)
        debounced_by = options.pop("debounced_by", {"key": ""})["key"]
    except (ValueError, KeyError, TypeError, AttributeError) as exc:
        raise InvalidTask(f"options: must be a JSON object with a namespace ({exc})") from None
    is_workflow = options.pop("workflow", None) is not None
    try:
        known_options(options)
    except InvalidTask as exc:
        raise UnknownOption(str(exc).partition(";")[0]) from None
    if is_workflow:
        stored = Context(trace, headers.encode(stored_headers))
        draft = draft_workflow(_drafter(namespace), decode_workflow(row.args), stored, row.task_id)
        return replace(draft, receipt=row.task_id)
    _refuse_debounce_key(options)
    if digest is not None and not re.fullmatch("[0-9a-f]{64}", str(digest)):
        raise InvalidTask("options: digest must be 64 hexadecimal digits")
    payload = row.args.encode()
    args = decode_args(payload)
    options["_id" if receipt is None else "task_id"] = row.task_id
    options["_headers"] = headers.encode({**stored_headers, **headers.checked(options.get("headers") or {})})
    if noted := _FINGERPRINT.search(context):
        options["_fingerprint"] = noted[1]
    if declaring and undeclared:
        drafter = declaring.drafter(namespace, row.kind)
        kind, args = drafter.declared(row.kind, args, options)
        _refuse_debounce_key(options_of(kind, options))
        draft = drafter.draft(kind, args, _trace=trace, _source=payload, **options)
    else:
        draft = _drafter(namespace).draft(row.kind, _payload=payload, _trace=trace, _digest=digest, **options)
    draft.receipt = receipt or row.task_id
    if debounced_by and (flow := draft.new.flow):
        pointer = draft.queue.debounce(str(debounced_by))
        draft.new = draft.new._replace(flow=flow._replace(debounce=pointer, normal="", verbatim=""))
    if marks := _DEFAULTS.search(context):
        draft.new = draft.new._replace(defaults=marks[1])
    if expires_at is not None:  # not as an option: it may now be before the due time
        flow = (draft.new.flow or Flow())._replace(expires_at_ms=at_ms_of(expires_at, "expires_at") or 1)
        draft.new = draft.new._replace(flow=flow)
    return draft


def with_new_receipt(options: str) -> str:
    """Returns the JSON ``options`` of an outbox row with a new name for the row's receipt.

    This lets a rejected row be sent again. With the old receipt, Redis would just repeat the rejection.
    """
    return orjson.dumps(orjson.loads(options) | {"receipt": new_id()}).decode()


@cache
def _drafter(namespace: str) -> Drafter:
    # The largest possible limit, because the application has already checked the payload's size.
    return Drafter(namespace, MAX_PAYLOAD)
