"""The daemons that serve a namespace, with their workers and running tasks: for the console.

While a console is on, each daemon writes a key of its own every few seconds. The key expires soon after the
daemon has ended.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

import orjson

from chronosd.broker import server
from chronosd.broker.admin.partial import ask_reachable
from chronosd.broker.commands import Command, Steps, ask, plain
from chronosd.broker.keys import Namespace

MOST_TASKS = 50
"""How many running tasks of a worker are listed: those that have run longest."""

_KEPT_S = 3 * round(server.ANNOUNCED_EVERY_S)
_MOST_BYTES = 64_000
"""Of what one daemon writes."""


@dataclass(frozen=True, slots=True)
class RunningTask:
    """A task that a worker runs. `Inspector.name_entries` tells its id and kind."""

    queue: str = ""
    entry: str = ""
    """Its stream entry."""
    started_at: float = 0.0
    """When its handler was called: unix seconds by the server's clock."""
    timeout_at: float | None = None
    """When it times out; None without a timeout."""


@dataclass(frozen=True, slots=True)
class DaemonWorker:
    """A worker process of a daemon."""

    index: int = 0
    pid: int = 0
    role: str = ""
    """``running``; ``coming`` or ``leaving`` while workers are replaced."""
    state: str = ""
    """``booting``, ``ready``, ``fetching``, ``quiet``, ``draining`` or ``stopped``."""
    uptime_s: float = 0.0
    memory: int = 0
    """Resident bytes."""
    blocked_s: float = 0.0
    """How long its event loop has been blocked."""
    active: int = 0
    """How many tasks it runs."""
    tasks: tuple[RunningTask, ...] = ()
    """Those that have run longest: at most 50, and fewer if the daemon has very many."""
    pool: str = "default"
    generation: int | None = None
    """Tells apart the successive processes of one ``index``; None for a daemon before version 0.4."""


@dataclass(frozen=True, slots=True)
class DaemonPool:
    """A pool of a daemon. The fields mean the same as in `Daemon`."""

    name: str = ""
    queues: tuple[str, ...] = ()
    ready: int = 0
    target: int = 0
    concurrency: int = 0
    active: int = 0


@dataclass(frozen=True, slots=True)
class Daemon:
    """A daemon as it was a few seconds ago. If ``state`` is empty, at most name and uptime are known."""

    name: str = ""
    """Its host, and a part that is new with each start."""
    state: str = ""
    """``starting``, ``running``, ``quiet``, ``reloading`` or ``stopping``; empty if it is not known."""
    status: str = ""
    """The same in a line for people, with problems."""
    version: str = ""
    config: str = ""
    """The path of its configuration."""
    queues: tuple[str, ...] = ()
    uptime_s: float = 0.0
    ready: int = 0
    """How many workers can run tasks."""
    target: int = 0
    """How many workers it should have."""
    concurrency: int = 0
    """How many tasks each worker may run at once, unless its pool sets another number."""
    per_minute: float = 0.0
    """Attempts that have ended per minute, within the last minute."""
    memory: int = 0
    """Resident bytes of its workers."""
    workers: tuple[DaemonWorker, ...] = ()
    pid: int = 0
    """Of the supervisor."""
    at: float = 0.0
    """When it wrote this: unix seconds by the server's clock."""
    pools: tuple[DaemonPool, ...] = ()
    """The pools that it runs; empty if its configuration has no ``pools``."""
    cpu_limited: tuple[str, ...] = ()
    """The queues of the workers in which ``concurrency: auto`` has no CPU time for another task."""

    @property
    def capacity(self) -> int:
        """How many tasks it may run at once."""
        return sum(pool.concurrency * pool.target for pool in self.pools) or self.concurrency * self.target

    @property
    def host(self) -> str:
        """The host on which it runs."""
        return self.name.rpartition("-")[0]

    @property
    def active(self) -> int:
        """How many tasks it runs."""
        return sum(worker.active for worker in self.workers)


def publish_daemon(namespace: Namespace, daemon: Daemon) -> Command[None]:
    """Writes the state of a daemon. If it is too long, the lists of running tasks are shortened first."""
    text = orjson.dumps(daemon)
    for most in (MOST_TASKS // 3, MOST_TASKS // 10, 0):
        if len(text) > _MOST_BYTES:
            workers = tuple(replace(worker, tasks=worker.tasks[:most]) for worker in daemon.workers)
            text = orjson.dumps(replace(daemon, workers=workers))
    if len(text) > _MOST_BYTES:
        text = orjson.dumps(replace(daemon, workers=(), queues=(), pools=(), cpu_limited=()))
    return plain("SET", namespace.daemon(daemon.name), text, "EX", _KEPT_S, parse=lambda _: None)


def read_daemons(namespace: Namespace) -> Steps[tuple[Daemon, ...]]:
    """Every daemon that runs, by name. Raises BrokerError."""
    now = yield from ask(server.time())
    announced = yield from ask(server.running_daemons(namespace, now - _KEPT_S))
    names = sorted(announced)
    texts: list[Any] = yield from ask_reachable(
        namespace, [plain("GET", namespace.daemon(name)) for name in names]
    )
    starts = {} if all(texts) else (yield from ask(server.daemon_starts(namespace, now - _KEPT_S)))
    return tuple(
        _read(name, text) if text else Daemon(name, uptime_s=round(max(now - starts.get(name, now), 0.0), 1))
        for name, text in zip(names, texts, strict=True)
    )


def _read(name: str, text: bytes) -> Daemon:
    """Any program may write the key, and a newer version may write other fields."""
    try:
        return replace(_parser()(text), name=name)
    except ValueError:
        return Daemon(name)


@cache
def _parser() -> Callable[[bytes], Daemon]:
    from pydantic import TypeAdapter  # supervisors only write, and start sooner without it

    return TypeAdapter(Daemon).validate_json
