"""The flow control of a worker's queues: their limits, and whether they have an index."""

from __future__ import annotations

from collections.abc import Sequence

from chronosd.broker.key_limits import KeyLimits
from chronosd.broker.tasks.consume import Delivery
from chronosd.broker.tasks.limits import Limit
from chronosd.config.schema import Config

YIELD_S = 3.0
"""How often a worker leaves a slot of a queue at its limit to other workers, which may be on other hosts."""


class QueueControls:
    """Queues are known by their position in ``names``. Instants are monotonic seconds."""

    def __init__(self, config: Config, names: Sequence[str], now: float) -> None:
        self._workers = min(config.min_workers or config.workers, config.workers)
        """How many workers certainly share a limit."""
        self._yield_at = [now + YIELD_S] * len(names)
        self.limits = [Limit.of(config.queues[name]) for name in names]
        """The limits of each whole queue."""
        self.unlimited = frozenset(queue for queue, limit in enumerate(self.limits) if limit is None)
        self.has_limits = len(self.unlimited) < len(self.limits)
        self.needs_key_limits = [KeyLimits.of(config.queues[name]) is not None for name in names]
        """Whether the configuration has limits per key or kind for each queue."""
        self.key_limited = {queue for queue, is_needed in enumerate(self.needs_key_limits) if is_needed}
        """Queues with limits per key or kind: in the file, or in Redis as of their last fetch."""
        self.indexed: set[int] = set()
        """Queues with keys or priorities, as of their last fetch."""

    def note_fetch(self, queue: int, delivery: Delivery) -> None:
        """Learns from a reply whether the queue now has limits per key, and an index."""
        if delivery.has_key_limits:
            self.key_limited.add(queue)
        else:
            self.key_limited.discard(queue)
        if delivery.indexed_to:
            self.indexed.add(queue)
        else:
            self.indexed.discard(queue)

    def is_timed(self, queue: int) -> bool:
        """Whether a queue's tasks have to start when they are fetched: a rate or a key's pause may apply."""
        limit = self.limits[queue]
        return (limit is not None and limit.interval_us > 0) or queue in self.key_limited

    def defer_yield(self, queue: int, now: float) -> None:
        """Makes `refill` leave no slot to other workers for another `YIELD_S`."""
        self._yield_at[queue] = now + YIELD_S

    def refill(self, queue: int, max_in_flight: int, *, ended: int, left: int, now: float) -> int:
        """How many tasks to fetch in place of those that have ended, while the worker has ``left`` others.

        A worker takes no more than its share of the limit, and one less every `YIELD_S`. The supervisor
        offers the rest to other workers. Otherwise the first worker would keep all slots during a backlog.
        """
        count = min(ended, -(-max_in_flight // self._workers) - left)
        if now >= self._yield_at[queue]:
            self.defer_yield(queue, now)
            count -= 1
        return count
