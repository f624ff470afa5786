"""Moves the tasks of a queue that no worker serves to another queue.

The queues may be on different nodes of a cluster, so a task is first stored in its new queue, and then
deleted from the old queue. A receipt makes the first step idempotent, so a move can be interrupted, and
several daemons can move the same tasks at once.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from typing import Any, Final, NamedTuple

from chronosd.broker.commands import Command, Operation, by_name, call, redis_command, send_all, text
from chronosd.broker.keys import GROUP, Field, QueueKeys
from chronosd.broker.message import decode, encode
from chronosd.errors import MessageError
from chronosd.task import SET_STATES, State

_AT_ONCE: Final = 20
_RECEIPT_MS: Final = 7 * 86_400_000


class Location(NamedTuple):
    """Where a queue lists a task. An active task counts as pending, because it is in the stream too."""

    task_id: str
    state: State
    position: str
    """The id of the task's stream entry, or its score in the sorted set of its state."""


def first_locations(queue: QueueKeys) -> Operation[list[Location]]:
    """Reads the first few locations in a queue's stream, and in each of its sets. Raises BrokerError."""
    reads: list[Command[Any]] = [redis_command("XRANGE", queue.stream, "-", "+", "COUNT", _AT_ONCE)]
    for state in SET_STATES:
        reads.append(redis_command("ZRANGE", queue.set_of(state), 0, _AT_ONCE - 1, "WITHSCORES"))
    entries, *sets = yield from send_all(reads)
    found = [
        Location(text(by_name(fields).get("task_id")), State.PENDING, text(at)) for at, fields in entries
    ]
    for state, members in zip(SET_STATES, sets, strict=True):
        found += [Location(task_id, state, text(score)) for task_id, score in by_name(members).items()]
    return found


def move_tasks(source: QueueKeys, target: QueueKeys, locations: Sequence[Location]) -> Operation[int]:
    """Moves the tasks at these locations, and returns how many locations it has removed. Raises BrokerError.

    A task keeps its state, except that an active task becomes pending. A task stays in ``source`` while
    another task has its id in ``target``.
    """
    reads = [redis_command("HGETALL", source.task(at.task_id), parse=by_name) for at in locations]
    hashes = dict(zip(locations, (yield from send_all(reads)), strict=True))
    stores = {at: store_moved(source, target, at, fields) for at, fields in hashes.items() if fields}
    is_stored = dict(zip(stores, (yield from send_all(list(stores.values()))), strict=True))
    moved = [at for at in locations if is_stored.get(at, True)]  # a location without a task is dropped
    yield from send_all([command for at in moved for command in _deletion(source, at)])
    return len(moved)


def store_moved(source: QueueKeys, target: QueueKeys, at: Location, fields: dict[str, Any]) -> Command[bool]:
    """Stores a task of ``source`` in ``target``, once. The result is False if another task has its id."""
    with suppress(MessageError):  # an undecodable message is moved as it is
        message = replace(decode(fields.get(Field.MSG, b"")), queue=target.name)
        fields = fields | {Field.MSG: encode(message, at.state)}
    receipt = target.receipt(f"{source.name} {at.task_id} {at.position}")
    key, score = (target.stream, "") if at.state is State.PENDING else (target.set_of(at.state), at.position)
    args = [target.task_prefix, at.task_id, _RECEIPT_MS, score, *chain.from_iterable(fields.items())]
    return call("store_moved", (key, target.task(at.task_id), receipt), args, bool)


def _deletion(queue: QueueKeys, at: Location) -> Iterator[Command[Any]]:
    # The hash goes first, because nothing would find a hash without a location.
    yield redis_command("DEL", queue.task(at.task_id))
    if at.state is State.PENDING:
        yield redis_command("XACK", queue.stream, GROUP, at.position)
        yield redis_command("XDEL", queue.stream, at.position)
    else:
        yield redis_command("ZREM", queue.set_of(at.state), at.task_id)
