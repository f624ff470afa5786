"""The queues that this daemon serves, and what must hold in Redis before workers may fetch from them.

A queue needs its consumer group, and it must be known whether it is paused. Both are checked again and again:
groups vanish under a running daemon (FLUSHALL, a failover to an empty replica), and operators pause and
resume. The same loop watches the server: a jump of its clock makes every lease look old, and it may answer
and yet take no writes.

A paused queue is not fetched from, and its tasks that workers have and have not started are requeued. All
else goes on there: due tasks become pending, dead workers' tasks are settled, clients enqueue.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence, Set
from typing import Any

from chronosd.broker import server
from chronosd.broker.commands import Command, Operation, send_each
from chronosd.broker.connection.replies import DATA_LOST, refuses_writes
from chronosd.broker.keys import Namespace, QueueKeys
from chronosd.broker.tasks import consume, enqueue, limits
from chronosd.errors import BrokerError, ErrorClass
from chronosd.ipc.board import Board, Cell
from chronosd.log import get_logger
from chronosd.supervisor.maintenance.grace_period import GracePeriod
from chronosd.supervisor.maintenance.loop import MaintenanceLoop, PassResult, succeeded
from chronosd.supervisor.maintenance.sleep import Sleep, Sleeps, never
from chronosd.supervisor.processes.fleet import Fleet
from chronosd.supervisor.processes.worker import SupervisedWorker

log = get_logger("chronosd.supervisor")

_SCRIPTS = ("read_pending", "retry", "requeue", "complete", "archive", "store_steps")
"""Loaded ahead. A command whose script is missing is resent, too late for a cursor whose run has ended."""


class ServedQueues:
    """The queues of the configuration in effect, and during a reload also those of the next one.

    Instants are monotonic.

    Args:
        skips: the queues whose groups need no check.
    """

    def __init__(
        self,
        namespace: Namespace,
        names: Iterable[str],
        fleet: Fleet,
        grace: GracePeriod,
        sleep: Sleep,
        now: float,
        skips: Sleeps,
    ) -> None:
        def on_clock(server_ahead_s: float) -> None:
            fleet.set_clock(server_ahead_s)
            sleep.note_clock(server_ahead_s)

        self._namespace = namespace
        self.names = tuple(names)
        self.ever = set(self.names)
        """Every queue that was served since the start."""
        self.setup = QueueSetup(
            namespace, self.keys(self.names), grace, on_clock=on_clock, sleeps=skips, workers=fleet
        )
        self.pauses = Pauses(namespace, self.names, on_change=fleet.pause)
        self.setup_loop = MaintenanceLoop(self.setup, now=now)
        self.pauses_loop = MaintenanceLoop(self.pauses, now=now)

    def keys(self, names: Iterable[str]) -> list[QueueKeys]:
        """The keys of queues."""
        return [self._namespace.queue(name) for name in names]

    @property
    def is_ready(self) -> bool:
        """Whether one queue at least has had its group since the start: Redis can be used."""
        return self.setup.is_ready

    @property
    def may_fetch(self) -> bool:
        """Whether workers may begin: Redis can be used, and it is known which queues are paused."""
        return self.is_ready and self.pauses.known.issuperset(self.names)

    @property
    def error(self) -> str:
        """Why the queues are not ready, if Redis says so."""
        return "; ".join({**self.pauses_loop.errors, **self.setup_loop.errors}.values())

    # -- a reload ---------------------------------------------------------------------------------------

    def prepare(self, names: Iterable[str], now: float) -> None:
        """Sets up the queues of the next configuration, beside those served now."""
        self._set_names((*self.names, *names))
        self.setup_loop.run_soon(now)
        self.pauses_loop.run_soon(now)

    def is_prepared(self, names: Iterable[str]) -> bool:
        """Whether every queue that is new has its group, and is known to be paused or not."""
        return (self.setup.ready & self.pauses.known).issuperset(self._new(names))

    def preparation_error(self, names: Iterable[str]) -> str:
        """Why a new queue does not get its group, if Redis says so."""
        errors = self.setup_loop.errors
        return "; ".join(f"queue {name}: {errors[name]}" for name in self._new(names) if name in errors)

    def forget_preparation(self) -> None:
        """The reload has failed: only the queues served now remain."""
        self._set_names(self.names)

    def apply(self, names: Iterable[str]) -> None:
        """From now on these are served, and no others."""
        self.names = tuple(names)
        self.ever.update(self.names)
        self._set_names(self.names)

    def _new(self, names: Iterable[str]) -> list[str]:
        served = set(self.names)
        return [name for name in names if name not in served]

    def _set_names(self, names: Iterable[str]) -> None:
        names = tuple(dict.fromkeys(names))
        self.setup.set_queues(self.keys(names))
        self.pauses.set_queues(names)


class QueueSetup:
    """Registers the queues, creates their groups, checks the server and its clock."""

    name = "queue_setup"
    action = "prepare queues in Redis"
    interval_s = 1.0

    def __init__(
        self,
        namespace: Namespace,
        queues: Sequence[QueueKeys],
        grace: GracePeriod,
        clock: Callable[[], float] = time.monotonic,
        on_clock: Callable[[float], None] = lambda _: None,
        sleeps: Sleeps = never,
        workers: Iterable[SupervisedWorker] = (),
    ) -> None:
        self._sleeps = sleeps
        self._workers = workers
        self._namespace = namespace
        self._queues = tuple(queues)
        self._grace = grace
        self._clock = clock
        self._on_clock = on_clock
        """Called with the seconds that make a monotonic instant one of the server's clock."""
        self._warned: set[str] = set()
        self.is_connection_new = True
        """Set on every new connection, which may lead to another server."""
        self.ready: set[str] = set()
        """Queues that have had their group."""
        self._grown_at = 0.0
        """When a queue last became ready."""
        self.on_lost_group: Callable[[float], None] = lambda _: None
        """Called with an instant at which the group of a ready queue had to be created again."""
        self.is_ready = False
        """Whether one queue at least has had its group since the daemon started."""
        self.write_error = ""
        """Why Redis takes no writes, whatever the queue, in one line; empty while it does."""

    def set_queues(self, queues: Sequence[QueueKeys]) -> None:
        """From the next pass on these, and no others."""
        self._queues = tuple(queues)
        self.ready &= {queue.name for queue in queues}

    def note_created_by(self, board: Board) -> None:
        """Reports a group that a worker has created, unless it may be the first group of its queue."""
        created_at = board.cells[Cell.GROUP_CREATED] / 1e9
        if created_at > self._grown_at and self.ready.issuperset(board.queues):
            self.on_lost_group(created_at)

    def run_once(self) -> Operation[PassResult]:
        for worker in self._workers:
            self.note_created_by(worker.board)
        served = [queue.name for queue in self._queues]  # they may change while the replies are on their way
        # A queue falls asleep only if it has its group.
        names = [name for name in served if name not in self.ready or not self._sleeps(name)]
        commands: list[Command[Any]] = [
            server.time(),
            enqueue.register_queues(self._namespace, served),
            *(consume.create_group(self._namespace.queue(name)) for name in names),
        ]
        if self.is_connection_new:
            # Scripts are loaded beforehand, so that the first settlement of a dead worker need not wait for
            # it.
            commands += [server.info(), *(server.load(name) for name in _SCRIPTS)]
        sent_at = self._clock()
        server_time, registered, *replies = yield commands
        if len(replies) > len(names):
            info = replies[len(names)]
            if not isinstance(info, BrokerError):
                self._check_server(info)
            self.is_connection_new = False
        if not isinstance(server_time, BrokerError):
            self._check_clock(server_time, sent_at)
        errors: dict[str, BrokerError] = {}
        if isinstance(registered, BrokerError):
            errors[""] = registered
        for name, is_created in succeeded(names, replies[: len(names)], errors):
            if is_created and name in self.ready:
                log.warning("consumer group had vanished, created again", queue=name, reason=DATA_LOST)
                self.on_lost_group(sent_at)
            elif name not in self.ready:
                self.ready.add(name)
                self._grown_at = self._clock()
        # One queue is enough: a key of the wrong type under another must not keep the daemon from starting.
        is_any_ready = any(name not in errors for name in served)
        self.is_ready = self.is_ready or is_any_ready
        # A full server takes writes that need no memory, such as the creation of a group that exists.
        is_refused = isinstance(registered, BrokerError) and (
            refuses_writes(str(registered)) or not is_any_ready
        )
        self.write_error = str(registered) if is_refused else ""
        return PassResult(has_progress=is_any_ready, errors=errors)

    def _check_clock(self, server_time: float, sent_at: float) -> None:
        now = self._clock()
        # The middle of the round trip, so that half of a slow one is not taken for a jump.
        offset = server_time - (sent_at + now) / 2
        self._grace.note_clock(offset, now)
        self._on_clock(offset)

    def _check_server(self, info: server.ServerInfo) -> None:
        """Warns, once each, of settings that can lose tasks; notices a server that has just started."""
        self._grace.note_server(info.run_id, self._clock())
        if info.maxmemory_policy not in ("", "noeviction"):
            self._warn(
                "the server may evict tasks: set maxmemory-policy to noeviction",
                maxmemory_policy=info.maxmemory_policy,
            )
        if info.has_aof is False:
            self._warn("the server has no append-only file: its restart loses accepted tasks")
        if info.uptime_s is not None and info.uptime_s < self._grace.length_s:
            self._grace.begin("the server has just started", self._clock())

    def _warn(self, event: str, **facts: str) -> None:
        if event not in self._warned:
            self._warned.add(event)
            log.warning(event, **facts)


class Pauses:
    """Reads which queues are paused, often enough that a pause holds everywhere within a second.

    On a cluster it copies each pause to the queue's own node. A daemon that starts while the node of the set
    is down goes by these copies.

    Args:
        on_change: called with the queues that must not be fetched from, whenever they change.
    """

    name = "pauses"
    action = "read which queues are paused"
    interval_s = 0.5

    def __init__(
        self, namespace: Namespace, queues: Iterable[str], on_change: Callable[[frozenset[str]], None]
    ) -> None:
        self._namespace = namespace
        self._queues = tuple(queues)
        self._on_change = on_change
        self.paused: frozenset[str] = frozenset()
        """As last known, also while Redis is away."""
        self.known: set[str] = set()
        """Queues that have been asked about; before that they may not be fetched from."""
        self._copies: dict[str, bool] = {}
        """On a cluster: the copies, as last written."""
        self._withheld: frozenset[str] = frozenset()
        """The paused queues, and those of which neither the set nor the copy could be read."""

    def set_queues(self, queues: Iterable[str]) -> None:
        """From the next pass on these, and no others."""
        self._queues = tuple(queues)
        self.known.intersection_update(self._queues)
        self._copies.clear()

    def run_once(self) -> Operation[PassResult]:
        queues = self._queues  # they may change while the reply is on its way
        (paused,) = yield [limits.paused_of(self._namespace, queues)]
        if isinstance(paused, BrokerError):
            # A key of the wrong type must not keep the daemon from starting: no pause can be in it.
            if paused.trouble is ErrorClass.OPERATOR:
                self.known.update(queues)
            elif self._namespace.is_cluster:
                yield from self._read_copies(queues)
            return PassResult(errors={"": paused})
        self._apply(queues, paused)
        if self._namespace.is_cluster:
            yield from self._write_copies(queues)
        return PassResult()

    def _read_copies(self, queues: Sequence[str]) -> Operation[None]:
        unread = [name for name in queues if name not in self.known or name in self._withheld - self.paused]
        copies = [limits.has_copied_pause(self._namespace.queue(name)) for name in unread]
        if read := dict(succeeded(unread, (yield from send_each(copies)), {})):
            paused = self.paused.union(name for name in read if read[name])
            self._apply(queues, paused, frozenset(unread) - read.keys())

    def _write_copies(self, queues: Sequence[str]) -> Operation[None]:
        old = [name for name in queues if self._copies.get(name) != (name in self.paused)]
        copies = [limits.copy_pause(self._namespace.queue(name), name in self.paused) for name in old]
        for name, _ in succeeded(old, (yield from send_each(copies)), {}):
            self._copies[name] = name in self.paused

    def _apply(self, queues: Iterable[str], paused: frozenset[str], unknown: Set[str] = frozenset()) -> None:
        self.known.update(queues)
        if new := paused - self.paused:
            log.info("queues paused", queues=sorted(new))
        if resumed := self.paused - paused:
            log.info("queues resumed", queues=sorted(resumed))
        self.paused = paused
        if paused | unknown != self._withheld:
            self._withheld = paused | unknown
            self._on_change(self._withheld)
