"""A worker's commands to fetch tasks (``XREADGROUP``) and to check that it owns them (``XPENDING``).

A task that :func:`fetch` delivers is active from then on, and its hash names the stream entry. A blocking
read (:func:`block`) only adds the entry to the consumer's pending entries list; :func:`arrivals` or the next
fetch makes its task active. The acknowledgement is in :mod:`chronosd.broker.tasks.finish`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from chronosd.broker.commands import BATCH, BATCH_BYTES, Command, call, number, redis_command, text
from chronosd.broker.keys import GROUP, QueueKeys
from chronosd.broker.tasks.limits import Limit
from chronosd.broker.tasks.options import stored_timeout_s
from chronosd.headers import detach

_UNLIMITED = Limit().words


class FlowFacts(NamedTuple):
    """The flow control data of a delivered task."""

    key: str | None = None
    expires_at: int = 0
    """Unix milliseconds by the server's clock; 0 for never. 1 if it had expired when it was delivered: then
    it has used no rate and no slot."""
    slot: bytes = b""
    """Its slot in its key's limit, which the fetch after its end releases; empty for none."""


NO_FLOW = FlowFacts()


class Fetched(NamedTuple):
    """A delivered entry. A tuple, as one is made for every task that runs."""

    entry: bytes
    task_id: str
    """Empty for an entry that names no task; ``msg`` then holds its fields as text."""
    msg: bytes | int | list[bytes]
    """The encoded message; only its length if it would have made the reply too long; a list if the task has
    stored steps, which :func:`~chronosd.broker.tasks.steps.found_in` separates from the message."""
    crashes: int
    unknown_since: float
    """When a worker first had no handler for it, in Unix seconds; 0 for never."""
    free_starts: int = 0
    """Earlier starts that used up no retry."""
    trace: str = ""
    """Its trace context (see :mod:`chronosd.trace`); empty for none."""
    headers: Mapping[str, str] | None = None
    flow: FlowFacts = NO_FLOW
    defaults: str = ""
    """Marks the arguments that the caller did not pass; see :mod:`chronosd.handlers.defaults`."""
    requeues: int = 0
    """How often it was requeued uncharged after a worker's death."""
    timeout_s: float | None = None
    """The time limit that its enqueue call has set."""
    has_overrun: bool = False
    """Its last crash was a kill for its own timeout."""


@dataclass(frozen=True, slots=True)
class Delivery:
    """The result of one fetch."""

    tasks: list[Fetched]
    gone: list[str]
    """Ids whose task had been deleted; their entries are dropped."""
    is_withheld: bool = False
    """Ready tasks were left for siblings."""
    has_more: bool = False
    """Another fetch may bring more at once, even if this one was not full."""
    has_key_limits: bool = False
    """The queue has limits per key or kind, so no blocking read may claim its entries."""
    indexed_to: bytes = b""
    """The newest indexed entry; empty without an index. With one, ``tasks`` are not in the stream's order."""
    newest: bytes = b""
    """In a queue with limits, the newest entry (``0-0`` for none), if new tasks were requested."""


def create_group(queue: QueueKeys) -> Command[bool]:
    """Creates the stream and its consumer group (``XGROUP CREATE``). True if the group is new."""
    return call("create_group", (queue.stream,), [GROUP], lambda reply: text(reply) == "created")


def id_and_message(task_id: bytes | None, msg: Any) -> tuple[str, Any]:
    """A task's id and message. If the id is missing or not UTF-8, an empty id and the entry's content."""
    if not task_id:
        return "", msg
    try:
        return task_id.decode(), msg
    except UnicodeDecodeError:
        return "", b"task_id " + task_id


def parse_delivery(reply: Any) -> Delivery:
    """Parses the reply of ``fetch.lua``, or one queue's part of the reply of ``arrivals.lua``."""
    rows, gone, *more = reply
    tasks = []
    for entry, task_id, msg, details in zip(*[iter(rows)] * 4, strict=True):
        if details is None:
            flow = NO_FLOW
        elif type(details) is bytes:
            flow = tuple.__new__(FlowFacts, (text(details), 0, b""))
        elif len(details) == 2:
            flow = tuple.__new__(FlowFacts, (text(details[0]) or None, 0, details[1]))
        else:
            tasks.append(_with_details(entry, task_id, msg, details))
            continue
        if task_id and task_id.isascii():
            # the common task, without the constructor's Python frame
            fields = (entry, task_id.decode(), msg, 0, 0.0, 0, "", None, flow, "", 0, None, False)
            tasks.append(tuple.__new__(Fetched, fields))
        else:
            task_id, msg = id_and_message(task_id, msg)
            tasks.append(Fetched(entry, task_id, msg, 0, 0.0, flow=flow))
    ids = [text(task_id) for task_id in gone]
    if len(more) <= 1:
        return Delivery(tasks, ids, any(more))
    is_withheld, has_more, has_key_limits, indexed_to, newest = more
    return Delivery(tasks, ids, bool(is_withheld), bool(has_more), bool(has_key_limits), indexed_to, newest)


def _with_details(entry: bytes, task_id: bytes, msg: Any, details: Sequence[Any]) -> Fetched:
    key, slot, expires_at, crashes, unknown_since, free_starts, attached, requeues, timeout_ms = details[:9]
    history = number(crashes), _float(unknown_since), number(free_starts)
    defaults = b""
    if attached and attached.count(b"\n") > 1:  # see lua/parts/trace.lua
        attached, _, defaults = attached.rpartition(b"\n")
    trace, headers = detach(attached) if attached else ("", None)
    flow = FlowFacts(text(key) or None, expires_at, slot) if key or expires_at or slot else NO_FLOW
    name, msg = id_and_message(task_id, msg)
    last = text(defaults), number(requeues), stored_timeout_s(timeout_ms)
    return Fetched(entry, name, msg, *history, trace, headers, flow, *last, has_overrun=len(details) > 9)


def _float(value: Any) -> float:
    try:
        return float(value) if value else 0.0
    except ValueError:
        return 0.0


def fetch(
    queue: QueueKeys,
    consumer: str,
    count: int,
    delivered: Sequence[bytes] = (),
    siblings: Sequence[int] = (),
    *,
    limit: Limit | None = None,
    needs_key_limits: bool = False,
    ended: Sequence[bytes] = (),
) -> Command[Delivery]:
    """Delivers up to ``count`` pending tasks (``XREADGROUP`` in ``fetch.lua``), and makes them active.

    Not repeatable: after a lost reply the entries stay pending for the consumer, which has to find them.

    Args:
        delivered: entries that are already pending for the consumer, such as those of a blocking read.
            Their tasks are returned too.
        siblings: for each other worker that can take tasks, its load minus this worker's load. The consumer
            gets no more tasks than keep the loads level.
        limit: the queue's own limits. Limits per key or kind are stored in Redis.
        needs_key_limits: deliver nothing new while no limits per key or kind are stored.
        ended: the slots (`FlowFacts.slot`) of tasks that were acknowledged before this command.
    """
    args = [GROUP, consumer, count, queue.task_prefix, BATCH_BYTES, " ".join(map(str, siblings))]
    args += _UNLIMITED if limit is None else limit.words
    args += (int(needs_key_limits), len(ended), *ended, *delivered)
    return call("fetch", (queue.stream, *queue.sets, queue.flow), args, parse_delivery, repeatable=False)


def watch(after: Mapping[QueueKeys, bytes], block_ms: int) -> Command[list[tuple[int, bytes]]]:
    """Waits in ``XREAD BLOCK`` for an entry after the given one (``$``: a new entry). Claims nothing.

    The result has, for each queue with such an entry, the queue's index in ``after`` and the entry.
    """
    return redis_command(
        *("XREAD", "COUNT", 1, "BLOCK", block_ms, "STREAMS", *(queue.stream for queue in after)),
        *after.values(),
        parse=partial(_entries_read, list(after)),
        repeatable=False,
    )


def _entries_read(queues: Sequence[QueueKeys], reply: Any) -> list[tuple[int, bytes]]:
    if not reply:
        return []
    index = {queue.stream.encode(): i for i, queue in enumerate(queues)}
    return [(index[stream], entry[0]) for stream, entries in reply for entry in entries]


def block(queues: Sequence[QueueKeys], consumer: str, block_ms: int) -> Command[list[tuple[int, bytes]]]:
    """Waits in ``XREADGROUP ... BLOCK`` for work in any queue. The result has (queue index, entry) pairs.

    At most one entry per queue is delivered. A script cannot block, so the entries' tasks are read by
    :func:`arrivals`, which is pipelined behind this command, or else by :func:`fetch`.
    """
    return redis_command(
        *("XREADGROUP", "GROUP", GROUP, consumer, "COUNT", 1, "BLOCK", block_ms),
        *("STREAMS", *(queue.stream for queue in queues), *(">" for _ in queues)),
        parse=partial(_entries_read, queues),
        repeatable=False,
    )


@dataclass(frozen=True, slots=True)
class Arrivals:
    """The tasks that a blocking read has delivered, as ``arrivals.lua`` read them right afterwards."""

    at_ms: int
    """When the script ran, in Unix milliseconds by the server's clock."""
    deliveries: dict[int, Delivery]
    """By the queue's index in the request; at most one entry per queue."""


def arrivals(queues: Sequence[QueueKeys], consumer: str, seen: Sequence[bytes]) -> Command[Arrivals]:
    """Reads and activates the tasks of a :func:`block` in the same pipeline, which saves a round trip.

    Args:
        seen: for each queue, the newest entry that the consumer knows; empty for none.
    """
    keys = tuple(key for queue in queues for key in (queue.stream, *queue.sets))
    args: list[Any] = [GROUP, consumer, BATCH_BYTES]
    for queue, entry in zip(queues, seen, strict=True):
        args += (queue.task_prefix, entry)

    def parse(reply: Any) -> Arrivals:
        return Arrivals(
            reply[0], {reply[i]: parse_delivery(reply[i + 1 : i + 3]) for i in range(1, len(reply), 3)}
        )

    return call("arrivals", keys, args, parse, repeatable=False)


def is_newer(entry: bytes, other: bytes) -> bool:
    """Whether ``entry`` is later in its stream than ``other``, or ``other`` is empty."""
    return not other or _order(entry) > _order(other)


def _order(entry: bytes) -> tuple[int, int]:
    ms, _, seq = entry.partition(b"-")
    return int(ms), int(seq)


def is_known(queue: QueueKeys, task_id: str) -> Command[bool]:
    """Whether a task's hash exists."""
    return redis_command("EXISTS", queue.task(task_id), parse=bool)


def mark_running(queue: QueueKeys, runs: Iterable[tuple[bytes, str]]) -> Command[int]:
    """Marks (entry, task id) pairs as running, so that a recoverer charges them if the worker dies."""
    args: list[Any] = [queue.task_prefix]
    for run in runs:
        args += run
    return call("mark_running", (queue.stream,), args)


def not_owned(queue: QueueKeys, consumer: str, entries: Sequence[bytes]) -> Command[list[bytes]]:
    """The given entries that are no longer pending for the consumer (``XPENDING``)."""
    return call("not_owned", (queue.stream,), [GROUP, consumer, *entries], list)


def pending_for(queue: QueueKeys, consumer: str, count: int = BATCH) -> Command[list[bytes]]:
    """Up to ``count`` entries that are pending for a consumer, oldest first."""
    return redis_command(
        *("XPENDING", queue.stream, GROUP, "-", "+", count, consumer),
        parse=lambda reply: [r[0] for r in reply],
    )


def unblock(client_id: int) -> Command[int]:
    """Ends another connection's blocking read at once, as if it had timed out."""
    return redis_command("CLIENT", "UNBLOCK", client_id, "TIMEOUT")
