"""Finds the fixed times of a cron schedule that daylight saving skips or repeats."""

from __future__ import annotations

import math
from collections.abc import Iterable
from datetime import datetime, timedelta
from functools import lru_cache

from chronosd.config.cron import Cron, clock_changes

_AHEAD_S = 12 * 366 * 86_400
"""How far ahead to search for clock changes.

Within twelve years, a date falls on every day of the week, including the day on which clocks change.
"""


def daylight_warning(rule: Cron, now: float) -> str | None:
    """Returns a warning if daylight saving skips or repeats a fixed time of a cron schedule; otherwise None.

    The warning names the next skipped time and the next repeated time.
    """
    fixed = _fixed_hours(rule)
    if rule.zone is None or not fixed:
        return None
    effects: dict[str, str] = {}
    unsafe_hours: set[int] = set()
    today = int(now) // 86_400 * 86_400  # so that all schedules of a zone share one search
    for before, after in clock_changes(rule.zone, today, today + _AHEAD_S):
        minutes = _minutes(*sorted((before, after)))
        unsafe_hours.update(minute.hour for minute in minutes)
        verb, effect = ("skips", "no task is") if before < after else ("repeats", "two tasks are")
        if verb not in effects and (time := _first_match(rule, fixed, minutes)):
            effects[verb] = f"{verb} {time:%H:%M on %Y-%m-%d} ({effect} enqueued for it)"
    if not effects:
        return None
    hours = " and ".join(map(str, sorted(unsafe_hours)))
    return (
        f"daylight saving time in {rule.timezone} {' and '.join(effects.values())};"
        f" choose an hour other than {hours}, or use UTC"
    )


def _fixed_hours(rule: Cron) -> set[int]:
    """Returns a cron rule's fixed hours, such as 2 in ``30 2 * * *``; none for ``*/2`` or ``0-6``."""
    written, matching = rule.fields.split(), rule.expression.split()[1]
    if matching == "*" or (len(written) == 5 and written[1].startswith(("*", "?"))):
        return set()
    hours = set(map(int, matching.split(",")))
    return {hour for hour in hours if not hours & {(hour - 1) % 24, (hour + 1) % 24}}


def _first_match(rule: Cron, hours: set[int], minutes: Iterable[datetime]) -> datetime | None:
    """Returns the first of ``minutes`` that is within ``hours`` and matches the rule, if any.

    It filters by hour and minute first, because `Cron.matches` is slow.
    """
    own = rule.expression.split()[0].split(",")
    likely = (time for time in minutes if time.hour in hours and (own == ["*"] or str(time.minute) in own))
    return next(filter(rule.matches, likely), None)


@lru_cache
def _minutes(begin: datetime, end: datetime) -> tuple[datetime, ...]:
    step = timedelta(minutes=1)
    return tuple(begin + number * step for number in range(math.ceil((end - begin) / step)))
