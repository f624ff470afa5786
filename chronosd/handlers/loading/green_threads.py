"""Finds out whether gevent or eventlet has replaced this process's threads, and whether tasks can still run.

A green thread runs only while its library's event loop does, and a worker runs uvloop instead. Sync handlers,
which need threads, would therefore hang. Patches that leave threads alone are harmless.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING

from chronosd.config.pools import pools_of
from chronosd.errors import ConfigError

if TYPE_CHECKING:
    from chronosd.config.schema import Config
    from chronosd.handlers.handler import Handler

_CALLS = {"gevent": "gevent.monkey.patch_all", "eventlet": "eventlet.monkey_patch"}


def patching_library() -> str | None:
    """``gevent`` or ``eventlet`` if it has patched threads. Imports neither."""
    gevent, eventlet = sys.modules.get("gevent.monkey"), sys.modules.get("eventlet.patcher")
    if "threading" in getattr(gevent, "saved", ()):  # another thread may still be importing the module
        return "gevent"
    return "eventlet" if "thread" in getattr(eventlet, "already_patched", ()) else None


def explain(library: str, consequence: str) -> str:
    """The cause, what follows from it, and the remedy."""
    return (
        f"{library} has replaced threads with greenlets, so {consequence}; call"
        f" {_CALLS[library]}(thread=False), or patch only in the entry point of your web server"
    )


def check_threads(config: Config, handlers: Iterable[Handler], *, has_started: bool = False) -> list[str]:
    """Returns a warning if threads are green, but the handlers do without them.

    Args:
        has_started: the worker's event loop is running already.

    Raises:
        ConfigError: threads are green, and tasks cannot run.
    """
    if (library := patching_library()) is None:
        return []
    key = "django" if config.django else "handlers"
    place = f"{config.where(key)}: {key}"
    if sync := next((handler for handler in handlers if not handler.is_async), None):
        raise ConfigError([f"{place}: {explain(library, f'sync handlers such as {sync.source} cannot run')}"])
    # gevent renumbers the main thread, and uvloop then refuses to install signal handlers in it
    needs_signals = not has_started and not all(pool.uses_main_thread for pool in pools_of(config).values())
    if library == "gevent" and needs_signals:
        raise ConfigError([f"{place}: {explain(library, 'a worker cannot start')}"])
    return [f"{place}: {explain(library, 'asyncio.to_thread and the outbox relay would hang')}"]
