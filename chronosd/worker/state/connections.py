"""A worker's connections to Redis. Each is opened by its first command."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial

from chronosd.broker.connection.async_runner import AsyncRunner
from chronosd.broker.connection.runners import async_runner
from chronosd.config.schema import Config
from chronosd.handlers.loading.credentials import password_of
from chronosd.worker.steps import Storing

CYCLE_TIMEOUT_S = 5.0

BODY_TIMEOUT_S = 60.0
"""How long the read of one long message may take."""


@dataclass(slots=True)
class Confirmations:
    """Results of steps that Redis has stored, and that the asyncio task ``task`` has yet to confirm."""

    redis: AsyncRunner
    waiting: deque[Storing] = field(default_factory=deque)
    task: asyncio.Task[None] | None = None

    def add(self, storing: Storing, start: Callable[[], asyncio.Task[None]]) -> None:
        """Queues a result, and calls ``start`` unless an asyncio task is already confirming."""
        self.waiting.append(storing)
        if self.task is None or self.task.done():
            self.task = start()

    def take(self) -> Storing:
        """Removes and returns the oldest result."""
        return self.waiting.popleft()

    def retry(self, results: Iterable[Storing]) -> None:
        """Queues results again whose confirmation has failed."""
        self.waiting += results


class Connections:
    """Commands that block or take long have their own connections, so that they do not delay the cycles.

    Raises ConfigError if the password of Redis cannot be read.
    """

    def __init__(self, config: Config, redis_url: str, consumer: str, queues: int) -> None:
        config.redis.password()  # a mistake ends the worker at the start
        self._connect = partial(
            async_runner, redis_url, password_of(config), client_name=f"chronosd:{consumer}"
        )
        self._confirmations: dict[int, Confirmations] = {}
        self.cycles = self._connect(timeout_s=CYCLE_TIMEOUT_S, resend=False)
        self.bodies = self._connect(timeout_s=BODY_TIMEOUT_S)
        self.blocking = self.cycles.for_blocking(queues)
        """For ``XREADGROUP BLOCK``: one for all queues, or on a cluster one for each."""
        self.blocking_reads: dict[int, Sequence[int]] = {}
        """The queues of each blocking read in progress, by the index of its connection."""

    @property
    def being_read(self) -> Collection[int]:
        """The queues of all blocking reads."""
        return frozenset().union(*self.blocking_reads.values())

    def begin_blocking_read(self, connection: int, queues: Sequence[int]) -> None:
        """Reserves one of ``blocking`` for a read of these queues."""
        self.blocking_reads[connection] = queues

    def end_blocking_read(self, connection: int) -> None:
        """The read has returned or failed."""
        del self.blocking_reads[connection]

    def confirmations(self, queue: int) -> Confirmations:
        """One for all queues, or on a cluster one for each: a node without a replica must delay no other."""
        key = queue if self.cycles.target.is_cluster else 0
        if key not in self._confirmations:
            self._confirmations[key] = Confirmations(self._connect(timeout_s=CYCLE_TIMEOUT_S))
        return self._confirmations[key]

    async def aclose(self) -> None:
        """Closes all connections."""
        confirming = [confirmations.redis for confirmations in self._confirmations.values()]
        for runner in (self.cycles, *self.blocking, self.bodies, *confirming):
            await runner.aclose()
