"""Finds stored schedules that have outlived their queue, their function or its parameters.

A reload has imported the handlers, and validates the arguments. ``doctor`` and the listings import nothing,
and go by the queues and the parameters' names that daemons have published.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from chronosd.broker import server
from chronosd.broker.admin.facts import json_object
from chronosd.broker.admin.kinds import PublishedKind, running_kinds
from chronosd.broker.admin.stored_schedules import PAGE, read_stored
from chronosd.broker.commands import BATCH, Operation, in_parts, redis_command, send, send_all
from chronosd.broker.keys import Namespace, QueueKeys
from chronosd.broker.tasks.schedule import Schedule

SCAN_S = 2.0
"""How long a search may delay a reload or ``doctor``."""


class Defect(NamedTuple):
    """Why a stored schedule does not do its work."""

    code: str
    """As in a finding of ``doctor``; empty if only a reload finds it."""
    problem: str
    remedy: str


def no_handler(kind: str) -> Defect:
    remedy = f'store it again or delete it, or keep the kind with "{kind}: MODULE:FUNCTION" under handlers'
    return Defect("schedule-no-handler", f"kind {kind!r} has no handler", remedy)


def wrong_arguments(kind: str, problem: str) -> Defect:
    remedy = "store it again with other arguments, or make the function accept these"
    return Defect("schedule-arguments", f"kind {kind!r}: {problem}", remedy)


@dataclass(frozen=True, slots=True)
class Deployed:
    """What the running daemons serve."""

    queues: Collection[str]
    kinds: Mapping[str, PublishedKind]
    """Empty if no daemon has published any."""

    def defect(self, schedule: Schedule) -> Defect | None:
        """Why the tasks of a schedule would fail, as far as that is known."""
        if (kind := self.kinds.get(schedule.kind)) is None:
            return no_handler(schedule.kind) if self.kinds else None
        given = json_object(schedule.payload).keys()
        if missing := kind.missing(given):
            return wrong_arguments(schedule.kind, f"the argument {missing[0]!r} is missing")
        if unknown := kind.unknown(given - set(schedule.defaults.split())):
            return wrong_arguments(schedule.kind, f"the function has no parameter {min(unknown)!r}")
        return None

    def problem(self, schedule: Schedule) -> str:
        """For listings; empty if there is none."""
        if schedule.queue not in self.queues:
            return "no daemon serves its queue"
        return defect.problem if (defect := self.defect(schedule)) else ""


def read_deployed(namespace: Namespace, silent_s: float) -> Operation[Deployed]:
    """A daemon counts until it has been silent for so long. Raises BrokerError."""
    now = yield from send(server.time())
    # `served_queues` would still name a queue that a reload has just removed
    by_daemon = yield from send(server.announced_limits(namespace, now - silent_s))
    queues = {queue for served in by_daemon.values() for queue in served}
    return Deployed(queues, (yield from send(running_kinds(namespace, now))))


@dataclass(slots=True)
class Affected:
    """The schedules of one kind that have the same type of defect."""

    name: str
    defect: Defect
    """These two are those of the first schedule."""
    count: int = 0

    @property
    def problem(self) -> str:
        others = f" (and {self.count - 1:,} more)" if self.count > 1 else ""
        return f"stored schedule {self.name}{others}: {self.defect.problem}"


def find_defects(
    queue: QueueKeys, defect_of: Callable[[Schedule], Defect | None], until: float
) -> Operation[tuple[list[Affected], bool]]:
    """Checks the schedules of a queue, also paused ones. Also returns whether it has checked them all.

    It begins no further batch after the monotonic instant ``until``. Raises BrokerError.
    """
    found: dict[tuple[str, str], Affected] = {}
    start = b"-"
    while True:
        names: list[bytes] = yield from send(
            redis_command("ZRANGE", queue.listed, start, "+", "BYLEX", "LIMIT", 0, BATCH)
        )
        reads = yield from send_all([read_stored(queue, part) for part in in_parts(names, PAGE)])
        for schedule in (stored.schedule for read in reads for stored in read.schedules):
            if schedule and (defect := defect_of(schedule)):
                found.setdefault((schedule.kind, defect.code), Affected(schedule.name, defect)).count += 1
        if len(names) < BATCH or time.monotonic() > until:
            return list(found.values()), len(names) < BATCH
        start = b"(" + names[-1]
