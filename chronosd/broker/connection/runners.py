"""Creates the right runner for a URL: for a single server, or for a cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from chronosd.broker.connection.sync_runner import SyncRunner
from chronosd.broker.connection.target import Password, is_cluster

if TYPE_CHECKING:
    from chronosd.broker.connection.async_runner import AsyncRunner


def sync_runner(url: str, password: Password = None, **options: Any) -> SyncRunner:
    """Creates a runner for blocking callers; ``options`` go to :class:`SyncRunner`. Raises ConfigError."""
    if not is_cluster(url):
        return SyncRunner(url, password, **options)
    from chronosd.broker.connection.sync_cluster import SyncClusterRunner  # most producers never need it

    return SyncClusterRunner(url, password, **options)


def async_runner(url: str, password: Password = None, **options: Any) -> AsyncRunner:
    """Creates a runner for coroutines; ``options`` go to :class:`AsyncRunner`. Raises ConfigError."""
    # Imported late, because CLI commands do not need asyncio.
    from chronosd.broker.connection.async_cluster import AsyncClusterRunner
    from chronosd.broker.connection.async_runner import AsyncRunner

    return (AsyncClusterRunner if is_cluster(url) else AsyncRunner)(url, password, **options)
