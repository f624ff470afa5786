"""Runs each kind of maintenance work in its own loop, one bounded round trip to Redis at a time.

A kind of work, such as forwarding due tasks or renewing leases, is an object with a method ``run_once``: an
`Operation` that performs one *pass* and returns a :class:`PassResult`. Each call of
:meth:`MaintenanceLoop.advance` makes one round trip of the pass, after which the supervisor checks its
signals and workers again. An error ends the pass but never the loop: it is logged when it begins and when it
is over, and the work is retried after a backoff.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeVar

from chronosd.broker.commands import Command, Operation
from chronosd.errors import BrokerError, ErrorClass
from chronosd.log import get_logger
from chronosd.supervisor.backoff import Backoff
from chronosd.supervisor.selector import align_to_tick

log = get_logger("chronosd.supervisor")

T = TypeVar("T")


class Runner(Protocol):
    """Executes commands; every call is one round trip that ends within its deadline."""

    def run_many(self, commands: Sequence[Command[Any]], /) -> list[Any]: ...
    def unavailable_nodes(self) -> Sequence[str]: ...
    def close(self) -> None: ...


@dataclass(frozen=True, slots=True)
class PassResult:
    """The result of one pass."""

    has_progress: bool = False
    """Whether part of the work succeeded in spite of ``errors``. If none did, the loop backs off."""
    next_in_s: float | None = None
    """When the next pass should begin; None for the usual interval, rounded down by `align_to_tick`."""
    errors: Mapping[str, BrokerError] = field(default_factory=dict)
    """By queue; empty name for an error that concerns no single queue."""


class Work(Protocol):
    """One kind of work."""

    @property
    def name(self) -> str:
        """The loop's name in the status and in metrics."""
        ...

    @property
    def action(self) -> str:
        """Completes "cannot ..." in the log."""
        ...

    @property
    def interval_s(self) -> float: ...
    def run_once(self) -> Operation[PassResult]: ...


class MaintenanceLoop:
    """Repeats one kind of work. Instants are monotonic seconds."""

    def __init__(self, work: Work, *, now: float) -> None:
        self.work = work
        self.due_at = now
        self.returned_at = now
        """When a pass last ended, with success or with an error from Redis."""
        self.errors: dict[str, str] = {}
        """By queue, as of the last pass."""
        self.lost_group = False
        """Whether the last pass found a queue without its consumer group."""
        self.has_sent = False
        """Whether the last `advance` made a round trip. A pass without work needs none."""
        self.is_in_partial_outage = False
        """Whether a part of the cluster is away. A pass without an error may not have needed that part."""
        self._logged: dict[str, str] = {}
        """By queue, the errors whose end has not been logged yet."""
        self._pass: Operation[PassResult] | None = None
        self._commands: list[Command[Any]] = []
        self._backoff = Backoff(0.2, 5.0)
        self._asked_at = math.inf
        """The time that :meth:`run_soon` has requested for the next pass."""

    @property
    def name(self) -> str:
        return self.work.name

    @property
    def deadline_s(self) -> float:
        """How long it may go without ending a pass before it counts as stuck."""
        return max(10.0, 3 * self.work.interval_s)

    @property
    def is_failing(self) -> bool:
        """Whether the last pass had an error."""
        return bool(self.errors) or self._backoff.failures > 0

    def run_soon(self, now: float) -> None:
        """Makes the loop due at ``now``. A pass under way may have missed the cause, so another follows."""
        self._asked_at = min(self._asked_at, now)
        self.due_at = min(self.due_at, now)

    def wake(self) -> None:
        """`run_soon` for work that has received something to do between its passes."""
        self.run_soon(time.monotonic())

    def replace_work(self, work: Work, now: float) -> None:
        """Replaces the work with new work of the same name, and drops any pass under way."""
        self.work = work
        self._pass = None
        self.returned_at = now
        self.run_soon(now)

    def wait_for_redis(self, now: float) -> None:
        """Drops any pass under way while Redis is unreachable. The loop does not count as stuck meanwhile."""
        self._pass = None
        self.returned_at = now

    def advance(self, runner: Runner, now: float) -> BrokerError | None:
        """Makes one round trip; returns the error if the connection was lost, which concerns every loop."""
        self.has_sent = False
        try:
            if self._pass is None:
                self._asked_at = math.inf
                self._pass = self.work.run_once()
                self._commands = next(self._pass)
            self.has_sent = bool(self._commands)
            replies = runner.run_many(self._commands) if self.has_sent else []
            _raise_lost_connection(replies)
            self._commands = self._pass.send(replies)
            self.due_at = now  # the rest of the pass, after all else that is due
        except StopIteration as end:
            self._end_pass(end.value, now)
        except BrokerError as error:
            if error.trouble is ErrorClass.RECONNECT:
                self.wait_for_redis(now)
                return error
            self._end_pass(PassResult(errors={"": error}), now)
        except Exception:
            # A bug. The loop goes on: one task that triggers it must not stop all delayed tasks for ever.
            # It does not count as progress, so a loop that always fails like this withholds the watchdog.
            self._pass = None
            self.due_at = now + self._backoff.after_failure()
            log.exception("maintenance loop failed", loop=self.name)
        if self._pass is None:
            self.due_at = min(self.due_at, self._asked_at)
        return None

    def _end_pass(self, result: PassResult, now: float) -> None:
        self._pass = None
        self.returned_at = now
        self._log_changes(result.errors)
        if result.errors and not result.has_progress:
            self.due_at = now + self._backoff.after_failure()
            return
        self._backoff.failures = 0
        if result.next_in_s is None:
            self.due_at = align_to_tick(now + self.work.interval_s, now)
        else:
            self.due_at = now + result.next_in_s

    def _log_changes(self, errors: Mapping[str, BrokerError]) -> None:
        """Logs errors that are new since the last pass, and those that are over."""
        self.lost_group = any(error.trouble is ErrorClass.RECREATE for error in errors.values())
        failure, recovery = f"cannot {self.work.action}", f"can {self.work.action} again"
        self.errors = {q: str(e) for q, e in errors.items() if e.trouble is not ErrorClass.RECREATE}
        for queue, error in self.errors.items():
            if self._logged.get(queue) != error:
                log.warning(failure, loop=self.name, queue=queue or None, error=error)
        if self.is_in_partial_outage:
            self._logged |= self.errors
            return
        for queue in self._logged.keys() - errors.keys():
            log.info(recovery, loop=self.name, queue=queue or None)
        self._logged = dict(self.errors)


def _raise_lost_connection(replies: Iterable[Any]) -> None:
    for reply in replies:
        if isinstance(reply, BrokerError) and reply.trouble is ErrorClass.RECONNECT:
            raise reply


def succeeded(
    asked: Iterable[T],
    replies: Iterable[Any],
    errors: dict[str, BrokerError],
    queue: Callable[[T], str] = str,
) -> Iterator[tuple[T, Any]]:
    """Yields each item with its reply. A reply that is an error goes into ``errors`` instead.

    Args:
        asked: one item for each reply; queue names, unless ``queue`` is given.
        queue: the queue name of an item.
    """
    for item, reply in zip(asked, replies, strict=True):
        if isinstance(reply, BrokerError):
            errors[queue(item)] = reply
        else:
            yield item, reply
