"""Limits of a queue for the whole cluster (tasks in flight, starts per time), and paused queues.

The script that fetches enforces the limits before it claims anything, and only there: a queue without limits
pays nothing for them. chronos-go's servers do not know them. Every host must configure the same ones.

The names of paused queues are one set, as chronos-go has it. It takes any name, also one of no queue.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Self

from chronosd.broker.commands import Command, call, redis_command
from chronosd.broker.keys import GROUP, Namespace, QueueKeys
from chronosd.config.rates import Rate

if TYPE_CHECKING:
    from chronosd.config.schema import QueueConfig

BURST_S = 0.25
"""How much earlier than an even spacing asks for a task may start. So at most one start, and as many as the
rate gives in this time, come at once; and in any ``t`` seconds at most one and ``rate * (t + BURST_S)``."""


@dataclass(frozen=True, slots=True)
class Limit:
    """The limits of one queue."""

    max_in_flight: int = 0
    """0 is any number."""
    interval_us: float = 0.0
    """Microseconds between two starts; 0 is any rate."""

    @classmethod
    def of(cls, queue: QueueConfig) -> Self | None:
        """None for a queue without limits."""
        if queue.max_in_flight is None and queue.rate_limit is None:
            return None
        return cls(queue.max_in_flight or 0, _interval_us(queue.rate_limit))

    @property
    def words(self) -> list[Any]:
        """As the scripts take it."""
        return [
            self.max_in_flight,
            f"{self.interval_us:.6f}" if self.interval_us else 0,
            round(BURST_S * 1e6),
        ]


def _interval_us(rate: str | None) -> float:
    return 0.0 if rate is None else float(10**6 / Rate.parse(rate).per_second)


def count_startable(queue: QueueKeys, limit: Limit, *, only_if_behind: bool = False) -> Command[int]:
    """How many waiting tasks may start now; 0 also where there is no consumer group yet.

    Args:
        only_if_behind: count none while the workers keep up with the queue's rate limit.
    """
    words = [GROUP, *limit.words, int(only_if_behind)]
    return call("count_startable", (queue.stream, queue.rate, queue.keys), words, int)


def count_startable_by_keys(queue: QueueKeys) -> Command[int | None]:
    """How many waiting tasks the limits and pauses of keys or kinds let start now; None without limits.

    A key does not count while the workers keep up with its rate limit.
    """
    words = [GROUP, queue.task_prefix, round(BURST_S * 1e6)]
    return call("count_startable_by_keys", (queue.stream, queue.flow), words, lambda count: count)


def paused_of(namespace: Namespace, queues: Sequence[str]) -> Command[frozenset[str]]:
    """Those of the queues that are paused."""
    return redis_command(
        *("SMISMEMBER", namespace.paused, *queues),
        parse=lambda reply: frozenset(
            name for name, is_paused in zip(queues, reply, strict=True) if is_paused
        ),
    )


def pause(namespace: Namespace, queue: str) -> Command[bool]:
    """Pauses a queue: no worker fetches from it. True if it was not paused before."""
    return redis_command("SADD", namespace.paused, queue, parse=bool)


def resume(namespace: Namespace, queue: str) -> Command[bool]:
    """Ends a pause. True if the queue was paused before."""
    # what a shell passes on may be no UTF-8, and so may be what others put there
    return redis_command("SREM", namespace.paused, queue.encode("utf-8", "surrogateescape"), parse=bool)


def copy_pause(queue: QueueKeys, is_paused: bool) -> Command[object]:
    """On a cluster: notes on the queue's own node whether it is paused. That of the set may fail alone."""
    return redis_command("SET", queue.paused, 1) if is_paused else redis_command("DEL", queue.paused)


def has_copied_pause(queue: QueueKeys) -> Command[bool]:
    """What `copy_pause` has noted."""
    return redis_command("EXISTS", queue.paused, parse=bool)
