"""Finds out whether gevent or eventlet has patched this process, and whether tasks can still run.

A green thread runs only while its library's event loop does, and a worker runs uvloop instead. Sync handlers,
which need threads, would therefore hang. A patch that leaves threads alone gets a warning, because its
sockets fail once threads share them, as in any pool of connections.

A pool with ``greenlets`` is patched on purpose: see `chronosd.worker.execution.greenlets`.
"""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING

from chronosd.config.pools import pools_of
from chronosd.errors import ConfigError

if TYPE_CHECKING:
    from chronosd.config.schema import Config
    from chronosd.handlers.handler import Handler

_REMEDY = "move the monkey patch from the modules that workers import to the entry point of your web server"


def patching_library() -> str | None:
    """``gevent`` or ``eventlet`` if it has patched threads. Imports neither."""
    gevent, eventlet = sys.modules.get("gevent.monkey"), sys.modules.get("eventlet.patcher")
    if "threading" in getattr(gevent, "saved", ()):  # another thread may still be importing the module
        return "gevent"
    return "eventlet" if "thread" in getattr(eventlet, "already_patched", ()) else None


def _is_green(config: Config) -> bool:
    return all(pool.is_green for pool in pools_of(config).values())


def patch_if_green(config: Config) -> bool:
    """Patches as ``celery worker -P gevent`` does, if all pools have ``greenlets``. Raises ConfigError."""
    if not _is_green(config):
        return False
    try:
        from gevent import monkey
    except ImportError as error:
        raise ConfigError([f"{config.where('greenlets')}: greenlets: needs gevent: {error}"]) from None
    monkey.patch_all()
    return True


def explain(library: str, consequence: str, remedy: str = _REMEDY) -> str:
    """The cause, what follows from it, and the remedy."""
    return f"{library} has replaced threads with greenlets, so {consequence}; {remedy}"


def check_threads(config: Config, handlers: Iterable[Handler], *, has_started: bool = False) -> list[str]:
    """Returns a warning if only sockets are green, or if the handlers do without threads.

    Args:
        has_started: the worker's event loop is running already.

    Raises:
        ConfigError: threads are green, and tasks cannot run.
    """
    threads, sockets = patching_library(), socket.socket.__module__.partition(".")[0]
    library = threads or sockets
    if library not in ("gevent", "eventlet") or (library == "gevent" and _is_green(config)):
        return []
    key = "django" if config.django else "handlers"
    location, remedy = f"{config.where(key)}: {key}", _remedy(config, library)
    if threads is None:
        return [
            f"{location}: {library} has patched sockets, so tasks that share connections can fail; {remedy}"
        ]
    if sync := next((handler for handler in handlers if not handler.is_async), None):
        consequence = f"sync handlers such as {sync.source} cannot run"
        raise ConfigError([f"{location}: {explain(library, consequence, remedy)}"])
    # gevent renumbers the main thread, and uvloop then refuses to install signal handlers in it
    needs_signals = not has_started and not all(pool.uses_main_thread for pool in pools_of(config).values())
    if library == "gevent" and needs_signals:
        raise ConfigError([f"{location}: {explain(library, 'a worker cannot start', remedy)}"])
    return [f"{location}: {explain(library, 'asyncio.to_thread and the outbox relay would hang', remedy)}"]


def _remedy(config: Config, library: str) -> str:
    if library != "gevent" or config.adapted is None:
        return _REMEDY
    if all(pool.worker_pool in (None, "gevent") for pool in pools_of(config.with_all_pools()).values()):
        return "set `worker_pool: gevent` and `greenlets: true`"
    return f"{_REMEDY}; a pool with `worker_pool: gevent` and `greenlets: true` patches its own workers"
