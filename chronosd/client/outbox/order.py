"""Keeps the tasks of an ordered key in the order of their commits.

A transaction that has committed earlier may not have sent its task yet, or may have failed to. So a sender
first sends the earlier rows of its keys. Their receipts keep them from being enqueued twice.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from time import monotonic
from typing import Any, Protocol

import orjson

from chronosd.broker.commands import send, send_all
from chronosd.broker.tasks.outbox import is_ordered, read_receipt
from chronosd.client.core import Core
from chronosd.client.delivery import batched, delivery
from chronosd.client.draft import Draft
from chronosd.client.outbox import OutboxRow, OutboxTask, back_off, draft_of_row, is_backing_off
from chronosd.errors import BrokerError, ChronosError

_log = logging.getLogger("chronosd.client")

_FEW_KEYS = 10
"""More keys are looked up together, because the query for each one passes all rows of the transaction."""

type _Line = tuple[str, str]
"""The Redis key of a task's stream, and the task's key."""
type Drive = Callable[[Any], Any]
"""Runs a procedure's requests, and returns its result."""


class ReadRows(Protocol):
    """Reads the outbox table, without the rows that the relay has rejected."""

    def __call__(self, text: str, *, before: int, most: int | None = None) -> list[OutboxRow]:
        """Returns the rows before the ``seq`` ``before`` whose options contain ``text``, newest first."""


def send_earlier_rows(
    core: Core, tasks: Mapping[int, OutboxTask], read_rows: ReadRows, drive: Drive
) -> list[OutboxTask]:
    """Sends the rows that precede committed tasks in their ordered keys. ``tasks`` are keyed by ``seq``.

    Returns the tasks that may be sent now; the others are left to the relay. Failures are only logged.
    """
    firsts = {line: seq for seq in reversed([*tasks]) if (line := _line_of(tasks[seq].draft))}
    if not firsts or core.is_recording:
        return list(tasks.values())
    blocked, started_at = set(firsts), monotonic()
    if not is_backing_off(core.drafter):
        queues = {line[0]: tasks[seq].draft.queue for line, seq in firsts.items()}
        try:
            ordered = dict(zip(queues, drive(send_all([*map(is_ordered, queues.values())])), strict=True))
            blocked = {line for line in firsts if ordered[line[0]]}
            if len(blocked) > _FEW_KEYS and (others := _lines_of_others(tasks, read_rows)) is not None:
                blocked &= others
            for line in [*blocked]:
                _send(core, _unsent(line, firsts[line], read_rows, drive), drive)
                blocked.remove(line)
        except (
            Exception
        ) as error:  # The transaction is committed, so the application's request must not fail.
            if isinstance(error, BrokerError):
                back_off(core.drafter, started_at)
            _log.warning("could not send the tasks of a key to Redis; a daemon will retry: %s", error)
    return [task for task in tasks.values() if _line_of(task.draft) not in blocked]


def _lines_of_others(tasks: Mapping[int, OutboxTask], read_rows: ReadRows) -> set[_Line | None] | None:
    """Returns the keys of other tasks' rows up to the last of ``tasks``; None if there are too many rows."""
    most, own = 2 * len(tasks), {task.row for task in tasks.values()}
    if len(rows := read_rows('"key":', before=max(tasks), most=most)) == most:
        return None
    return {_line_of(draft) for draft in _valid_drafts(set(rows) - own)}


def _unsent(line: _Line, seq: int, read_rows: ReadRows, drive: Drive) -> list[Draft]:
    """Returns the tasks of a key before the row ``seq`` that may not be in Redis, oldest first."""
    text = f'"key":{orjson.dumps(line[1]).decode()}'
    if not (newest := read_rows(text, before=seq, most=1)):
        return []
    for draft in _drafts(newest, line):
        if drive(send(read_receipt(draft.queue, draft.receipt))) is not None:
            return []  # its sender has sent the rows before it
    return list(_drafts(reversed(read_rows(text, before=seq)), line))


def _send(core: Core, drafts: list[Draft], drive: Drive) -> None:
    """Raises BrokerError unless Redis has answered for all drafts."""
    if drafts:
        until = monotonic() + core.settings.timeout_s
        drive(delivery(list(batched(drafts)), until, confirm=core.settings.confirm))
    for draft in drafts:
        if isinstance(draft.reply, BrokerError):
            raise draft.reply


def _line_of(draft: Draft) -> _Line | None:
    flow = draft.new.flow
    return (draft.queue.stream, flow.key) if flow and flow.key else None


def _drafts(rows: Iterable[OutboxRow], line: _Line) -> Iterator[Draft]:
    return (draft for draft in _valid_drafts(rows) if _line_of(draft) == line)


def _valid_drafts(rows: Iterable[OutboxRow]) -> Iterator[Draft]:
    for row in rows:
        with suppress(ChronosError):  # the relay reports an invalid row
            yield draft_of_row(row)
