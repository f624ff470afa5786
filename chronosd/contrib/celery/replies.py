"""Hands the replies to a control command from the channel that has sent it to the one that collects them.

kombu uses two connections for that, one after the other in the caller's thread.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from kombu.transport import virtual


@dataclass(slots=True)
class Replies:
    """Those that are not collected yet."""

    bodies: deque[Any]
    consumer: tuple[virtual.Channel, Callable[[Any], None]] | None = None

    def deliver_next(self) -> None:
        """Raises TimeoutError after the last one, without waiting: no other can arrive."""
        if not (self.bodies and self.consumer):
            raise TimeoutError
        channel, callback = self.consumer
        message = channel.Message({"body": "", "properties": {"delivery_tag": ""}}, channel)
        message._decoded_cache = self.bodies.popleft()  # `accept_content` may allow no serializer that fits
        callback(message)


awaited: ContextVar[Replies | None] = ContextVar("chronosd_celery_replies", default=None)


def offer(bodies: Iterable[Any]) -> None:
    """Keeps the replies to the command that this thread is sending."""
    awaited.set(Replies(deque(bodies)))
