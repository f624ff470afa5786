"""Takes over (``XAUTOCLAIM``) the tasks of workers on other hosts whose leases are no longer renewed."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from chronosd.broker.commands import Command, Operation, call, send, text
from chronosd.broker.keys import GROUP, QueueKeys
from chronosd.broker.tasks.decide import NOT_RENEWED, Action, Death, PendingEntry, Policy
from chronosd.broker.tasks.maintenance import claim_for
from chronosd.broker.tasks.settle import Settled, read_entries, settle_rows
from chronosd.config.durations import span

START = "0-0"
"""The cursor at the start of a pending entries list, and after its end."""


@dataclass(frozen=True, slots=True)
class Takeover:
    """The terms on which entries are taken over."""

    consumer: str
    """Holds the entries until they are settled."""
    min_idle_s: float
    """A lease that has not been renewed for this long has expired."""
    policy: Policy
    """Decides whether an interrupted task is retried or archived."""
    count: int = 100
    """The maximum number of entries in one pass."""


@dataclass(slots=True)
class Recovered:
    """The result of one pass over a part of the stream's pending entries list."""

    cursor: str
    """Where the next pass continues."""
    settled: Settled
    claimed: int = 0
    has_clock_jumped: bool = False
    """Nothing was taken over: the server's clock has jumped ahead, so every lease looks old."""
    is_shared_with_go: bool = False
    """A server of chronos-go serves the queue too."""


def recover(
    queue: QueueKeys,
    takeover: Takeover,
    cursor: str,
    own: Mapping[str, str],
    latest_at: float | None = None,
) -> Operation[Recovered]:
    """Takes over entries whose leases have expired, and settles them.

    Args:
        own: the entries that this host's workers hold, with their consumers. Those workers are alive,
            although an outage can make their leases look old, so they get their entries back.
        latest_at: the latest time that the server's clock can show, in Unix seconds, unless it has jumped.

    Raises:
        BrokerError: the old cursor stays valid.
    """
    reply = yield from send(_claim(queue, takeover, cursor, latest_at))
    if reply is None:
        return Recovered(cursor, Settled(), has_clock_jumped=True)
    following, entries, vanished, is_shared_with_go = reply
    # entries that an operator or a trim deleted while they were pending: the server has cleared them
    summary = Settled(dropped=vanished)
    alive = [e for e in entries if text(e) in own]
    if alive:
        yield [claim_for(queue, own[text(e)], [text(e)]) for e in alive]
    lost = [e for e in entries if text(e) not in own]
    if lost:
        rows = yield from send(read_entries(queue, lost))
        death = Death(f"{NOT_RENEWED} for {span(takeover.min_idle_s)}", "")
        actions = [(row, _action(row)) for row in rows]
        yield from settle_rows([(queue, actions)], death, takeover.policy, summary)
    return Recovered(following, summary, len(lost), is_shared_with_go=is_shared_with_go)


_LOCKS, _MAX_CALLS = 200, 200


def hold_locks(queue: QueueKeys) -> Operation[None]:
    """Resets the expiry of the unique locks of up to 40,000 tasks in retry to its full duration.

    chronos-go shortens the locks of the tasks that it runs. Raises BrokerError.
    """
    for first in range(0, _LOCKS * _MAX_CALLS, _LOCKS):
        seen = yield from send(call("hold_locks", (queue.retry,), [queue.task_prefix, first, _LOCKS], int))
        if seen < _LOCKS:
            return


def _action(row: PendingEntry) -> Action:
    """Charges a task that was marked as running. A task of chronos-go has no mark, so its state decides."""
    has_started = row.run == row.entry if row.sid == row.entry else row.state == b"2"
    return Action.CHARGE if has_started else Action.REQUEUE_UNSTARTED


def _claim(
    queue: QueueKeys, takeover: Takeover, cursor: str, latest_at: float | None
) -> Command[tuple[str, list[bytes], int, bool] | None]:
    """Runs ``XAUTOCLAIM`` in ``recover.lua``.

    The result is the next cursor, the claimed entries, the number of deleted entries, and whether chronos-go
    serves the queue too. It is None if the server's clock has jumped.
    """

    def parse(reply: Any) -> tuple[str, list[bytes], int, bool] | None:
        if not isinstance(reply, list):
            return None
        # servers before 7.0 do not list deleted entries: they are among the claimed ones, and dropped later
        return text(reply[0]), [e for e in reply[1] if e], reply[2], reply[3] == 1

    latest_ms = "" if latest_at is None else round(latest_at * 1000)
    args = [GROUP, takeover.consumer, round(takeover.min_idle_s * 1000), cursor, takeover.count, latest_ms]
    return call("recover", (queue.stream,), args, parse, repeatable=False)
