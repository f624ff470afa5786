"""Counts of attempts, wait times and run times, minute by minute: for the console's charts and its kinds.

Every daemon adds what it has counted, so Redis holds the sums over all daemons. One hash has the minutes of
an hour, another the quarters of an hour of a day. ``17`` is the number of the minute or quarter in::

    17 ended mail     attempts that have ended in the queue ``mail``
    17 failed mail    those of them that have failed
    17 wait 0.025     tasks that started after at most so many seconds, and not within the next lower bound
    17 reports        how often a daemon has added to it: without any it is not known what has ended
    17 began 1020.5   a daemon began to count at this unix time
    17 reloads        successful reloads and rolling restarts; 1.1.0 and earlier neither write nor read it
    kind 17 resize    the `KindCounts` of the kind ``resize``, separated by spaces; earlier releases ignore it
    by <daemon>       the time of this daemon's newest report (unix time / 60), so that none is added twice

A daemon adds new counts with each announcement. Version 0.5 and earlier add a minute only after its end.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Any

from chronosd.broker.commands import (
    Command,
    Operation,
    by_name,
    call,
    number,
    redis_command,
    send,
    send_all,
    text,
)
from chronosd.broker.keys import Namespace
from chronosd.broker.server import ANNOUNCED_EVERY_S
from chronosd.broker.server import time as server_time

MINUTE_S = 60
QUARTER_S = 900

_HASHES = {MINUTE_S: (3600, 6 * 3600), QUARTER_S: (86400, 8 * 86400)}
"""By seconds of a point: how many seconds one hash has, and for how many it is kept after its end."""

_LATE_S = 10
"""By then every daemon has written what it counted in a minute."""
_FINISHED_S = 300
"""By then also one that had lost its connection."""

_BEGAN = re.compile(r"\d+ began (\d+\.\d)")

MAX_NAMED_KINDS = 100
"""How many kinds a daemon names in one report: the busiest. The rest are added up under the empty name."""


@dataclass(frozen=True, slots=True)
class KindCounts:
    """The attempts of one kind, in all queues."""

    ended: int = 0
    failed: int = 0
    run_ms: int = 0
    """The sum of the run times."""
    run_times: tuple[int, ...] = ()
    """A histogram with the buckets of the metric ``chronos_task_duration_seconds``; not cumulative."""

    @property
    def numbers(self) -> tuple[int, ...]:
        """All counts, in their stored order."""
        return self.ended, self.failed, self.run_ms, *self.run_times

    @property
    def mean_s(self) -> float | None:
        """The mean run time, including failed attempts; None if none was timed, as when all have crashed."""
        timed = sum(self.run_times)
        return self.run_ms / 1000 / timed if timed else None

    @property
    def failed_share(self) -> float:
        """The share of the attempts that have failed, from 0 to 1."""
        return self.failed / (self.ended or 1)

    @classmethod
    def of(cls, numbers: Iterable[int]) -> KindCounts:
        """The reverse of `numbers`."""
        rest = iter(numbers)
        return cls(next(rest, 0), next(rest, 0), next(rest, 0), tuple(rest))

    @classmethod
    def total(cls, parts: Iterable[KindCounts]) -> KindCounts:
        """The sum of the parts."""
        return cls.of(map(sum, zip_longest(*(part.numbers for part in parts), fillvalue=0)))

    def __sub__(self, earlier: KindCounts) -> KindCounts:
        pairs = zip_longest(self.numbers, earlier.numbers, fillvalue=0)
        return KindCounts.of(max(now - then, 0) for now, then in pairs)


@dataclass(frozen=True, slots=True)
class Counts:
    """What was counted within some time."""

    ended: Counter[str] = field(default_factory=Counter)
    """Attempts that have ended, by queue. The empty name has those of queues that are not counted by name."""
    failed: Counter[str] = field(default_factory=Counter)
    """Those of them that have failed, by queue."""
    waits: Counter[float] = field(default_factory=Counter)
    """How many tasks have started, by the upper bound in seconds of the time that they had waited."""
    kinds: dict[str, KindCounts] = field(default_factory=dict, kw_only=True)
    """By kind; the empty name has the kinds that are not counted by name. Daemons of earlier releases count
    no kinds."""
    reloads: int = field(default=0, kw_only=True)
    """Successful reloads and rolling restarts. Daemons of 1.1.0 and earlier count none."""

    def since(self, earlier: Counts) -> Counts:
        """The increase since an earlier reading of the same counters."""
        kinds = {kind: counts - earlier.kinds.get(kind, KindCounts()) for kind, counts in self.kinds.items()}
        return Counts(
            self.ended - earlier.ended,
            self.failed - earlier.failed,
            self.waits - earlier.waits,
            kinds={kind: counts for kind, counts in kinds.items() if any(counts.numbers)},
            reloads=self.reloads - earlier.reloads,
        )


@dataclass(frozen=True, slots=True)
class HistoryPoint(Counts):
    """What all daemons have counted within a minute or a quarter of an hour."""

    at: int = 0
    """When it began: unix seconds by the server's clock."""
    seconds: int = MINUTE_S
    """60 or 900."""
    is_known: bool = False
    """Whether any daemon has written what it counted."""
    starts: int = field(default=0, kw_only=True)
    """How many daemons began to count, which they do when they start."""

    def wait_s(self, share: float) -> float | None:
        """The time within which this share of the tasks has started: 0.5 for the median.

        None if no task has started; infinite if it is beyond the highest bound.
        """
        wanted, seen = share * self.waits.total(), 0
        for bound in sorted(self.waits):
            seen += self.waits[bound]
            if seen >= wanted:
                return bound
        return None


@dataclass(frozen=True, slots=True)
class LiveHistory:
    """The history up to now. Instants are unix seconds by the server's clock."""

    complete: tuple[HistoryPoint, ...] = ()
    current: tuple[HistoryPoint, ...] = ()
    """The points to which daemons still add: one, or two in the first seconds of a point."""
    began_at: float = 0.0
    """When the daemons began to count; 0 if that was before the first point, or is unknown."""
    counted_until: float = float("inf")

    @property
    def points(self) -> tuple[HistoryPoint, ...]:
        """All points, the oldest first."""
        return self.complete + self.current

    def counted_s(self, points: Iterable[HistoryPoint]) -> float:
        """For how long the daemons have counted within these points."""
        # An idle daemon reports a point only at its end, so a current point counts even if it is unknown.
        current = {point.at for point in self.current}
        return sum(
            max(min(point.at + point.seconds, self.counted_until) - max(point.at, self.began_at), 0.0)
            for point in points
            if point.is_known or point.at in current
        )


def add_history(
    namespace: Namespace,
    daemon: str,
    minute: int,
    counts: Counts,
    *,
    until: float | None = None,
    began_at: float | None = None,
) -> list[Command[None]]:
    """Adds a daemon's counts to a minute (unix time / 60). Sent again, it changes nothing.

    Args:
        until: when the counters were read, in unix seconds; by default the start of the minute. It must
            increase with each report of a daemon.
        began_at: in a daemon's first report, when it began to count.
    """
    commands: list[Command[None]] = []
    position = minute if until is None else until / MINUTE_S
    for seconds, (span, kept_s) in _HASHES.items():
        begin, index = _locate_point(minute * MINUTE_S, seconds)
        args: list[Any] = [span + kept_s, f"by {daemon}", position, f"{index} reports", 1]
        if began_at is not None:
            args += (f"{index} began {began_at:.1f}", 1)
        if counts.reloads:
            args += (f"{index} reloads", counts.reloads)
        for what, count in _fields(counts):
            args += (f"{index} {what}", count)
        for kind, of_kind in _busiest(counts.kinds).items():
            args += (f"kind {index} {kind}", " ".join(map(str, of_kind.numbers)))
        key = namespace.history(seconds, begin)
        commands.append(call("add_history", (key,), args, lambda _: None))
    return commands


def _busiest(kinds: Mapping[str, KindCounts]) -> Mapping[str, KindCounts]:
    if len(kinds) <= MAX_NAMED_KINDS:
        return kinds
    names = sorted(filter(None, kinds), key=lambda kind: -kinds[kind].ended)
    named = {kind: kinds[kind] for kind in names[:MAX_NAMED_KINDS]}
    return {**named, "": KindCounts.total(kinds[kind] for kind in kinds.keys() - named.keys())}


def _locate_point(at: int, seconds: int) -> tuple[int, int]:
    """When the hash begins that has this instant, and the number of the point there."""
    span, _ = _HASHES[seconds]
    begin = at // span * span
    return begin, (at - begin) // seconds


def _fields(counts: Counts) -> Iterator[tuple[str, int]]:
    parts: dict[str, Mapping[Any, int]] = {
        "ended": counts.ended,
        "failed": counts.failed,
        "wait": counts.waits,
    }
    return ((f"{name} {of}", count) for name, part in parts.items() for of, count in part.items() if count)


Finished = dict[tuple[int, int], dict[int, HistoryPoint]]
"""Points that do not change any more: by their seconds and the begin of the hash, then by time."""


def read_history(
    namespace: Namespace, since: float | None = None, finished: Finished | None = None
) -> Operation[tuple[HistoryPoint, ...]]:
    """The complete points of `read_live_history`. Raises BrokerError."""
    return (yield from read_live_history(namespace, since, finished)).complete


def read_live_history(
    namespace: Namespace, since: float | None = None, finished: Finished | None = None
) -> Operation[LiveHistory]:
    """A point for every minute since then (unix seconds; default: an hour ago), or for every quarter of an
    hour if minutes are not kept for so long.

    Pass the same ``finished`` again, and what is in it is not read again.

    Raises BrokerError.
    """
    now = yield from send(server_time())
    begin = now - 3600 if since is None else since
    seconds = MINUTE_S if begin > now - _HASHES[MINUTE_S][1] else QUARTER_S
    span, kept_s = _HASHES[seconds]
    first = int(max(begin, now - kept_s)) // seconds * seconds
    finished = {} if finished is None else finished
    oldest = now - max(kept for _, kept in _HASHES.values())
    for key in list(finished):  # other threads may add to it
        if not oldest <= key[1] < now - _FINISHED_S - _HASHES[key[0]][0]:  # the clock may have been set back
            finished.pop(key, None)
    hashes = range(first // span * span, int(now) + 1, span)
    unread = [begin for begin in hashes if (seconds, begin) not in finished]
    hashes_read = yield from send_all(
        [redis_command("HGETALL", namespace.history(seconds, at), parse=by_name) for at in unread]
    )
    known: dict[int, HistoryPoint] = {}
    for begin, fields in zip(unread, hashes_read, strict=True):
        points = _points(fields, seconds, begin)
        known |= points
        if begin + span < now - _FINISHED_S:
            finished[seconds, begin] = points
    for begin in hashes:
        known |= finished.get((seconds, begin), {})
    complete_until = int(now - _LATE_S) // seconds * seconds
    line = [
        known.get(at) or HistoryPoint(at=at, seconds=seconds) for at in range(first, int(now) + 1, seconds)
    ]
    return LiveHistory(
        tuple(point for point in line if point.at < complete_until),
        tuple(point for point in line if point.at >= complete_until),
        _began_at(hashes_read, line),
        _counted_until(hashes_read, now),
    )


def _began_at(hashes: Iterable[Mapping[str, Any]], points: Sequence[HistoryPoint]) -> float:
    """The earliest start of a daemon within the first known point, unless the period begins with that."""
    first = next((point for point in points if point.is_known), None)
    if first is None or first is points[0]:
        return 0.0
    starts = (float(found[1]) for fields in hashes for name in fields if (found := _BEGAN.fullmatch(name)))
    return min((at for at in starts if first.at <= at <= first.at + first.seconds), default=0.0)


def _counted_until(hashes: Iterable[Mapping[str, Any]], now: float) -> float:
    """The time of the newest report. A daemon that has skipped its last report had nothing to add."""
    reports = (float(at) * MINUTE_S for fields in hashes for name, at in fields.items() if name[:3] == "by ")
    return min(max([now - ANNOUNCED_EVERY_S, *reports]), now)


def _points(fields: Mapping[str, Any], seconds: int, begin: int) -> dict[int, HistoryPoint]:
    """The points of one hash, by time."""
    found: defaultdict[int, defaultdict[str, Counter[str]]] = defaultdict(lambda: defaultdict(Counter))
    kinds: defaultdict[int, dict[str, KindCounts]] = defaultdict(dict)
    for name, value in fields.items():
        head, _, rest = name.partition(" ")
        if head.isdecimal():
            what, _, of = rest.partition(" ")
            found[begin + int(head) * seconds][what][of] = number(value)
        elif head == "kind":
            head, _, kind = rest.partition(" ")
            kinds[begin + number(head) * seconds][kind] = KindCounts.of(map(number, text(value).split()))
    return {
        at: HistoryPoint(
            parts["ended"],
            parts["failed"],
            Counter({float(bound): count for bound, count in parts["wait"].items()}),
            at,
            seconds,
            is_known=True,
            kinds=kinds[at],
            reloads=parts["reloads"].total(),
            starts=parts["began"].total(),
        )
        for at, parts in found.items()
    }
