"""redis-py's own client, with which tests inspect their servers."""

from pathlib import Path
from typing import Any

import redis as redis_py
from redis.backoff import NoBackoff
from redis.retry import Retry

from chronosd.config.paths import socket_address


class _LongPathConnection(redis_py.UnixDomainSocketConnection):
    """A Unix socket connection that also works if the socket's path is too long for an address."""

    def _connect(self) -> Any:
        path = self.path
        try:
            with socket_address(Path(path)) as self.path:
                return super()._connect()
        finally:
            self.path = path


def connect(url: str) -> redis_py.Redis:
    """A plain client that neither retries nor waits long, so that what a test sees is what the server did."""
    client = redis_py.Redis.from_url(url, retry=Retry(NoBackoff(), 0), socket_timeout=10)
    client.set_response_callback("SMEMBERS", set)  # the oldest supported redis-py returns a list
    if url.startswith("unix:"):
        client.connection_pool.connection_class = _LongPathConnection
    return client
