"""Chooses the runner for a URL: of one server, or of a cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from chronosd.broker.connection.sync_runner import SyncRunner
from chronosd.broker.connection.target import Password, is_cluster

if TYPE_CHECKING:
    from chronosd.broker.connection.async_runner import AsyncRunner


def sync_runner(url: str, password: Password = None, **options: Any) -> SyncRunner:
    """For blocking callers; the options are those of :class:`SyncRunner`. Raises ConfigError."""
    if not is_cluster(url):
        return SyncRunner(url, password, **options)
    from chronosd.broker.connection.sync_cluster import SyncClusterRunner  # most producers never need it

    return SyncClusterRunner(url, password, **options)


def async_runner(url: str, password: Password = None, **options: Any) -> AsyncRunner:
    """For coroutines; the options are those of :class:`AsyncRunner`. Raises ConfigError."""
    # only here, because commands do without asyncio
    from chronosd.broker.connection.async_cluster import AsyncClusterRunner
    from chronosd.broker.connection.async_runner import AsyncRunner

    return (AsyncClusterRunner if is_cluster(url) else AsyncRunner)(url, password, **options)
