"""The recoverer: takes over (``XAUTOCLAIM``) and settles the tasks of dead workers on other hosts.

The only sign of such a death is that the worker's leases have not been renewed for `recover_min_idle`. After
an outage that sign is misleading, because no daemon could renew the leases of live workers either. The
recoverer then waits for a *grace period* of one `recover_min_idle`, in which all hosts renew their leases.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence

from chronosd.broker.commands import Operation, run_together
from chronosd.broker.keys import QueueKeys
from chronosd.broker.tasks.decide import Policy
from chronosd.broker.tasks.recover import hold_locks, recover
from chronosd.errors import BrokerError
from chronosd.log import get_logger
from chronosd.supervisor.maintenance.counters import Totals
from chronosd.supervisor.maintenance.dead_workers import log_outcomes
from chronosd.supervisor.maintenance.loop import PassResult
from chronosd.supervisor.maintenance.sleep import Sleeps, never

log = get_logger("chronosd.supervisor")

_START = "0-0"
_JUMP_S = 2.0
"""A larger change of the server's clock offset is a jump; a round trip to a busy server takes less."""


class GracePeriod:
    """A time in which an old lease does not prove that its owner is dead. Instants are monotonic."""

    def __init__(self, length_s: float) -> None:
        self.length_s = length_s
        self.wake: Callable[[], None] = lambda: None
        """Makes the heartbeat due, before other hosts consider this host's leases expired."""
        self._until = 0.0
        self._is_renewed = True
        self._renewed_at = -math.inf
        self._run_id = ""
        self._server_ahead_s: float | None = None

    def begin(self, reason: str, now: float) -> None:
        """Suspends recovery until this host's leases are renewed and ``length_s`` has passed."""
        if now >= self._until:
            log.info("recovery of other hosts' tasks waits", reason=reason, seconds=self.length_s)
        self._until = now + self.length_s
        self._is_renewed = False
        self.wake()

    def renewed(self, now: float) -> None:
        """Records that this host's leases are renewed. After an outage, other hosts get ``length_s`` more."""
        self._renewed_at = now
        if not self._is_renewed:
            self._is_renewed = True
            self._until = max(self._until, now + self.length_s)

    def note_server(self, run_id: str, now: float) -> None:
        """Records the server's ``run_id``. On a new server the leases count as fresh, since no host can have
        recovered them while there was no server."""
        if run_id != self._run_id:
            self._run_id, self._renewed_at = run_id, now

    def note_clock(self, server_ahead_s: float, now: float) -> None:
        """Records the server's clock offset. A jump makes every lease look old, so it suspends recovery."""
        known, self._server_ahead_s = self._server_ahead_s, server_ahead_s
        if known is not None and abs(server_ahead_s - known) > _JUMP_S:
            self.begin("the server's clock jumped", now)

    def latest_at(self, now: float) -> float | None:
        """The latest time that the server's clock can show unless it has jumped; None while it is not
        known."""
        return None if self._server_ahead_s is None else now + self._server_ahead_s + _JUMP_S

    def is_fresh(self, now: float) -> bool:
        """Whether this host's leases were renewed so recently that no other host can have its tasks."""
        return now - self._renewed_at < self.length_s

    def is_over(self, now: float) -> bool:
        return self._is_renewed and now >= self._until

    def left_s(self, now: float) -> float:
        return max(self._until - now, 0.0)


class Recoverer:
    """Each pass scans a part of every queue's pending entries list, from the previous pass's cursor.

    Until the interval is over, further passes visit only the queues whose list was not read to its end.

    In queues that chronos-go serves too, it also resets the expiry of unique locks (`hold_locks`). Other
    queues are visited at most once after they have fallen asleep.
    """

    name = "recoverer"
    action = "recover tasks of other hosts"

    def __init__(
        self,
        queues: Sequence[QueueKeys],
        *,
        consumer: str,
        min_idle_s: float,
        interval_s: float,
        policy: Policy,
        grace: GracePeriod,
        own_entries: Callable[[], Mapping[str, Mapping[str, str]]],
        totals: Totals,
        clock: Callable[[], float] = time.monotonic,
        sleeps: Sleeps = never,
        is_empty: Callable[[str], bool] = never,
    ) -> None:
        self._is_empty = is_empty
        self._sleeps = sleeps
        self._visited_at = dict.fromkeys((queue.name for queue in queues), -math.inf)
        """The last visit to each queue that found no chronos-go server."""
        self._totals = totals
        self.interval_s = interval_s
        self._queues = {queue.name: queue for queue in queues}
        self._cursors = dict.fromkeys(self._queues, _START)
        self._unfinished: list[str] = []
        self._all_at = -math.inf
        self._errors: dict[str, BrokerError] = {}
        """By queue, since the last pass over all of them."""
        self._consumer = consumer
        self._min_idle_s = min_idle_s
        self._policy = policy
        self._grace = grace
        self._own_entries = own_entries
        self._clock = clock

    def run_once(self) -> Operation[PassResult]:
        now = self._clock()
        if not self._grace.is_over(now):
            return PassResult(next_in_s=min(max(self._grace.left_s(now), 0.5), self.interval_s))
        if not self._unfinished or now >= self._all_at:
            names = [name for name, at in self._visited_at.items() if not self._sleeps(name, at)]
            self._unfinished, self._errors = [name for name in names if not self._is_empty(name)], {}
            self._all_at = now + self.interval_s
        own = self._own_entries()
        passes = {
            name: recover(
                self._queues[name],
                self._consumer,
                self._min_idle_s,
                self._cursors[name],
                own.get(name, {}),
                self._policy,
                latest_at=self._grace.latest_at(now),
            )
            for name in self._unfinished
        }
        results, errors = yield from run_together(passes)
        if any(result.has_clock_jumped for result in results.values()):
            self._grace.begin("the server's clock jumped", self._clock())
        self._unfinished = [name for name, result in results.items() if result.cursor != _START]
        for name, result in results.items():
            # Only a pass that succeeded moves the cursor; one that failed reads the same part again.
            self._cursors[name] = result.cursor
            self._visited_at[name] = -math.inf if result.is_shared_with_go else now
            settled = result.settled
            self._totals.settled("host", settled)
            errors.update(settled.errors)
            log_outcomes(settled.ends)
            if settled.total:
                log.warning(
                    "tasks recovered from another host",
                    queue=name,
                    again=settled.retried + settled.requeued,
                    archived=settled.archived,
                    archived_ids=settled.archived_ids[:20],
                    dropped=settled.dropped,
                )
        shared = {name: self._queues[name] for name, result in results.items() if result.is_shared_with_go}
        _, lock_errors = yield from run_together({name: hold_locks(queue) for name, queue in shared.items()})
        self._errors |= errors | lock_errors
        return PassResult(
            has_progress=bool(results), next_in_s=0.0 if self._unfinished else None, errors=dict(self._errors)
        )
