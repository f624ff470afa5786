"""Compares each kind's attempts before and after a deployment, from the counts of the history.

A deployment is a start, or a successful reload or rolling restart, of any daemon. Its sides reach back to the
previous deployment and on to the next, so that each side has one version of the code. The points in which it
took place have both versions, and belong to neither side.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from math import sqrt

from chronosd.broker.admin.history import HistoryPoint, KindCounts

MIN_ATTEMPTS = 20
"""A kind with fewer attempts on either side is not compared."""
_NEIGHBOURS_S = 120
"""Marks that are at most this far apart are one deployment, which has reached one host after another."""
_NOISE_S = 0.01
"""Added to both run times, so that 0.3ms to 0.5ms is no slowdown."""
_NOISE_SHARE = 0.05
"""The same for the shares of failures."""
_MIN_RISE = 0.01


@dataclass(frozen=True, slots=True)
class Change:
    """The attempts of one kind on both sides of a deployment."""

    before: KindCounts
    after: KindCounts

    @property
    def slowdown(self) -> float:
        """The factor by which the mean run time has grown; 0 if one side has no timed attempt."""
        before_s, after_s = self.before.mean_s, self.after.mean_s
        return 0.0 if before_s is None or after_s is None else (after_s + _NOISE_S) / (before_s + _NOISE_S)

    @property
    def fails_more(self) -> bool:
        """Whether the share of failures has risen by a percentage point, and by twice its standard error."""
        pooled = KindCounts.total((self.before, self.after)).failed_share
        error = sqrt(max(pooled * (1 - pooled), 0) * (1 / self.before.ended + 1 / self.after.ended))
        return self.after.failed_share - self.before.failed_share >= max(_MIN_RISE, 2 * error)

    @property
    def severity(self) -> float:
        """The factor by which the run time or the share of failures has grown, whichever is higher."""
        rise = (self.after.failed_share + _NOISE_SHARE) / (self.before.failed_share + _NOISE_SHARE)
        return max(self.slowdown, rise if self.fails_more else 0.0)


@dataclass(frozen=True)
class Deployment:
    """Neighbouring starts and reloads, with the points on both sides. Instants are unix seconds."""

    began_at: int
    ended_at: int
    before: Sequence[HistoryPoint]
    after: Sequence[HistoryPoint]

    @cached_property
    def changes(self) -> dict[str, Change]:
        """By kind, for the kinds with `MIN_ATTEMPTS` on both sides."""
        before, after = kind_totals(self.before), kind_totals(self.after)
        return {
            kind: Change(before[kind], after[kind])
            for kind in before.keys() & after.keys()
            if kind and min(before[kind].ended, after[kind].ended) >= MIN_ATTEMPTS
        }


def deployments(points: Sequence[HistoryPoint]) -> list[Deployment]:
    """The deployments that have attempts before them, the oldest first."""
    # Counting begins with a start. Nothing is mixed into that point, and it must not absorb an early reload.
    first = next((point for point in points if point.is_known), None)
    runs: list[list[int]] = []
    for place, point in enumerate(points):
        if point.reloads or (point.starts and point is not first):
            if runs and point.at - points[runs[-1][-1]].at <= max(_NEIGHBOURS_S, point.seconds):
                runs[-1].append(place)
            else:
                runs.append([place])
    bounds = [[-1], *runs, [len(points)]]
    found = (
        Deployment(
            points[run[0]].at,
            points[run[-1]].at + points[run[-1]].seconds,
            points[previous[-1] + 1 : run[0]],
            points[run[-1] + 1 : following[0]],
        )
        for previous, run, following in zip(bounds, runs, bounds[2:], strict=False)
    )
    return [deployment for deployment in found if any(point.kinds for point in deployment.before)]


def choose(offered: Sequence[Deployment], at: int) -> Deployment | None:
    """The deployment under way at this instant; else the latest that has changes, or else the latest."""
    named = next((one for one in offered if one.began_at <= at < one.ended_at), None)
    return named or next((one for one in reversed(offered) if one.changes), offered[-1] if offered else None)


def kind_totals(points: Iterable[HistoryPoint]) -> dict[str, KindCounts]:
    """The counts of each kind, summed over the points."""
    parts: defaultdict[str, list[KindCounts]] = defaultdict(list)
    for point in points:
        for kind, counts in point.kinds.items():
            parts[kind].append(counts)
    return {kind: KindCounts.total(counts) for kind, counts in parts.items()}
