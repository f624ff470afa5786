"""Of the daemons that serve the same queues, one holds a lease and polls them. The others are on standby.

The lease only saves commands, and no task depends on it:

- Any number of daemons may poll at once. A daemon is on standby only while it sees another daemon's lease.
- A daemon on standby still does all the work, every `STANDBY_S`.
- Each daemon offers the tasks of queues with limits to its own workers: see `OfferPace`.

Daemons share a lease only if they would poll alike, so a host with other settings polls for itself.
"""

from __future__ import annotations

import hashlib
import math
import time
from collections.abc import Callable

from chronosd.broker.commands import Operation, send
from chronosd.broker.keys import Namespace
from chronosd.broker.tasks.polling import is_leased, lease_polling, release_polling
from chronosd.config.schema import Config
from chronosd.errors import BrokerError
from chronosd.supervisor.maintenance.loop import PassResult
from chronosd.supervisor.maintenance.sleep import Sleeps, idle_s, never

STANDBY_S = 5.0
"""Well below the time after which an occurrence of a schedule counts as missed."""
_RENEW_S = 0.9
_IN_DEMAND_S = 2.0

IsStandby = Callable[[], bool]


def no_standby() -> bool:
    """The `IsStandby` of a loop that always polls."""
    return False


class PollingLease:
    """One pass renews this daemon's lease, or checks another's. It sends nothing while all queues sleep.

    Args:
        owner: the name of this run of the daemon.
        is_fit: whether this daemon can poll for others.
        on_change: called after `is_standby` has changed.
        is_in_process: it runs in an application's process, which may stall it, so no daemon relies on it.
    """

    name = "polling_lease"
    action = "find out which daemon polls the queues"
    interval_s = 0.3

    def __init__(
        self,
        namespace: Namespace,
        owner: str,
        config: Config,
        *,
        is_fit: Callable[[], bool],
        on_change: Callable[[], None],
        is_in_process: bool = False,
        sleeps: Sleeps = never,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._namespace = namespace
        self._owner = owner
        self._is_fit = is_fit
        self._on_change = on_change
        self._is_in_process = is_in_process
        self._sleeps = sleeps
        self._clock = clock
        self._is_standby = False
        self._held = ""
        """The key of the lease that this daemon holds, or may hold after a lost reply."""
        self._renew_at = -math.inf
        self.is_idle = False
        """The last pass found all queues asleep."""
        self.apply(config)

    def apply(self, config: Config) -> None:
        """From the next pass on, this configuration decides with which daemons the lease is shared."""
        self._queues = sorted(config.queues)
        # without max_memory, the lease is also shared with daemons of 0.7, which do not know that key
        janitor = config.janitor.model_dump(exclude=None if config.janitor.max_memory else {"max_memory"})
        settings = (self._queues, config.forward_interval, janitor, self._is_in_process)
        digest = hashlib.sha256(repr(settings).encode()).hexdigest()[:16]
        self.key = self._namespace.queue(self._queues[0]).poller(digest)

    def is_standby(self) -> bool:
        """Whether another daemon polls for this one."""
        return self._is_standby

    def skips(self, name: str, since: float = math.inf, /) -> bool:
        """The `Sleeps` of work that a daemon on standby leaves to the holder."""
        return self._is_standby or self._sleeps(name, since)

    def run_once(self) -> Operation[PassResult]:
        now, is_fit = self._clock(), self._is_fit()
        self.is_idle = all(map(self._sleeps, self._queues))
        if self._held and (self._held != self.key or not is_fit):
            held, self._held = self._held, ""
            yield [release_polling(held, self._owner)]  # after an error it expires
        try:
            self._set_standby(not self.is_idle and (yield from self._is_held_elsewhere(now, is_fit=is_fit)))
        except BrokerError:
            self._set_standby(False)
            raise
        return PassResult(next_in_s=idle_s(now) if self.is_idle else None)

    def _is_held_elsewhere(self, now: float, *, is_fit: bool) -> Operation[bool]:
        """Takes the lease if it is free, and renews this daemon's own."""
        if not self._held and (yield from send(is_leased(self.key))):
            return True
        if not is_fit or (self._held and now < self._renew_at):
            return False
        self._held, self._renew_at = self.key, now
        if not (yield from send(lease_polling(self.key, self._owner))):
            self._held = ""
            return True
        self._renew_at = now + _RENEW_S
        return False

    def _set_standby(self, is_standby: bool) -> None:
        if is_standby != self._is_standby:
            self._is_standby = is_standby
            self._on_change()


class OfferPace:
    """How often a daemon asks a queue with limits for tasks that may start. Instants are monotonic.

    On standby it asks once a second. If it then finds such tasks, other hosts are not keeping up with the
    queue, and for a while it asks as often as the holder.
    """

    def __init__(self, is_standby: IsStandby) -> None:
        self._is_standby = is_standby
        self._asked_in: dict[str, int] = {}
        """By queue, the whole second of the last reply; loops without work wake at whole seconds."""
        self._found_at: dict[str, float] = {}

    def is_due(self, queue: str, now: float) -> bool:
        return (
            not self._is_standby()
            or self._asked_in.get(queue) != int(now)
            or now - self._found_at.get(queue, -math.inf) < _IN_DEMAND_S
        )

    def note(self, queue: str, offered: int, now: float) -> None:
        """The queue has answered, and this many of its tasks are offered."""
        self._asked_in[queue] = int(now)
        if offered:
            self._found_at[queue] = now
