"""Publishes the worker's kinds for producers that do not import them: see `chronosd.client.catalog`."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping

from chronosd.broker.admin.kinds import RENEWED_S, publish_kinds
from chronosd.broker.connection.async_runner import AsyncRunner
from chronosd.broker.keys import QueueKeys
from chronosd.client.catalog import describe
from chronosd.errors import BrokerError, BrokerRefused
from chronosd.handlers.handler import Handler
from chronosd.log import get_logger

RETRY_S = 5.0

_log = get_logger("chronosd.worker")


async def keep_published(
    redis: AsyncRunner, queues: Iterable[QueueKeys], handlers: Mapping[str, Handler]
) -> None:
    """Runs until it is cancelled."""
    served = list(queues)
    kinds = {kind: describe(handler.declaration) for kind, handler in handlers.items()}
    names = [queue.name for queue in served]
    has_published = has_warned = False
    while True:
        try:
            await redis.run(publish_kinds(served[0].namespace, names, kinds, is_renewal=has_published))
        except BrokerError as error:
            if isinstance(error, BrokerRefused) and not has_warned:  # the worker's cycle reports an outage
                has_warned = True
                _log.warning("could not publish the declarations", error=str(error))
            await asyncio.sleep(RETRY_S)
        else:
            has_published = True
            await asyncio.sleep(RENEWED_S)
