"""An interval with a start fires at start, start + every, and so on; whole days keep their local time."""

from datetime import UTC, date, datetime, timedelta, timezone
from itertools import islice
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chronosd import InvalidTask
from chronosd.config import cron
from chronosd.handlers.schedules import checked_config
from tests.support.rigs.config_text import MINIMAL, read

BERLIN = ZoneInfo("Europe/Berlin")


def rule_in_code(**times):
    return checked_config("s", {"kind": "k", **times}).rule


def shown(rule, after, count):
    times = cron.upcoming(rule, None, datetime.fromisoformat(after).timestamp(), count)
    return [datetime.fromtimestamp(at, BERLIN).isoformat(timespec="minutes") for at in times]


def occurrences(start, seconds):
    """The same rule, one step at a time."""
    at = start if seconds % 86_400 == 0 else start.astimezone(UTC)
    while True:
        yield int(at.timestamp())
        at += timedelta(seconds=seconds)


@given(
    start=st.datetimes(datetime(2011, 12, 1), datetime(2012, 12, 1)),
    zone=st.sampled_from(["UTC", "Europe/Berlin", "Australia/Lord_Howe", "Pacific/Apia"]),
    seconds=st.sampled_from([1, 5400, 86_400, 90_000, 3 * 86_400]),
    bounds=st.tuples(st.floats(-3, 190), st.floats(-3, 190)).map(sorted),
)
def test_any_instant_agrees_with_counting_from_the_start(start, zone, seconds, bounds):
    start = start.replace(microsecond=0, fold=0)
    rule = cron.parse(cron.rule_of(None, seconds, zone, start.isoformat()).spec)
    times = list(islice(occurrences(start.replace(tzinfo=ZoneInfo(zone)), seconds), 200))
    last, until = (times[0] + round(intervals * seconds) for intervals in bounds)
    assert rule.next_after(until) == min(at for at in times if at > until)
    assert rule.newest(last, until) == max((at for at in times if last < at <= until), default=None)


def test_every_three_days_crosses_the_end_of_a_month_and_keeps_its_hour_in_summer():
    line = "schedules: {s: {kind: k, every: 3d, start: 2026-12-28 19:00, timezone: Europe/Berlin}}"
    rule = read(MINIMAL + line).schedules["s"].rule
    assert rule.spec == "CRON_TZ=Europe/Berlin @every 72h0m0s from 2026-12-28T19:00:00"
    assert rule.times == "every 3d from 2026-12-28 19:00"
    days = ["2026-12-28", "2026-12-31", "2027-01-03"]
    assert shown(rule, "2020-01-01T00:00Z", 3) == [f"{day}T19:00+01:00" for day in days]
    assert shown(rule, "2027-03-25T00:00Z", 2) == ["2027-03-25T19:00+01:00", "2027-03-28T19:00+02:00"]


def test_a_skipped_or_repeated_local_time_fires_once():
    rule = rule_in_code(every="1d", start="2027-03-28 02:30", timezone="Europe/Berlin")
    assert shown(rule, "2027-01-01T00:00Z", 2) == ["2027-03-28T03:30+02:00", "2027-03-29T02:30+02:00"]
    assert shown(rule, "2027-10-30T12:00Z", 2) == ["2027-10-31T02:30+02:00", "2027-11-01T02:30+01:00"]


@pytest.mark.parametrize(
    ("times", "spec"),
    [
        ({"start": date(2027, 1, 1)}, "@every 1h0m0s from 2027-01-01T00:00:00"),
        ({"start": datetime(2027, 1, 1, 19)}, "@every 1h0m0s from 2027-01-01T19:00:00"),
        (
            {"start": datetime(2027, 1, 1, 19, tzinfo=BERLIN)},
            "CRON_TZ=Europe/Berlin @every 1h0m0s from 2027-01-01T19:00:00",
        ),
        (
            {"start": "2027-01-01T18:00Z", "timezone": BERLIN},
            "CRON_TZ=Europe/Berlin @every 1h0m0s from 2027-01-01T19:00:00",
        ),
        (
            {"start": datetime(2027, 1, 1, 19, tzinfo=timezone(timedelta(hours=1)))},
            "CRON_TZ=UTC @every 1h0m0s from 2027-01-01T18:00:00",
        ),
        (
            {"start": datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=BERLIN)},
            "CRON_TZ=UTC @every 1h0m0s from 2027-10-31T01:30:00",
        ),
    ],
)
def test_a_start_in_code_keeps_its_instant(times, spec):
    assert rule_in_code(every="1h", **times).spec == spec


@pytest.mark.parametrize(
    ("times", "error"),
    [
        ({"every": "3d", "start": "19:00"}, "start: must be a date and time such as 2027-01-01 19:00"),
        ({"every": "3d", "start": 1_800_000_000}, "start: must be a date and time"),
        ({"every": "3d", "start": datetime(2027, 1, 1, 1, 2, 3, 456)}, "start: must be a fixed time"),
        ({"cron": "@daily", "start": "2027-01-01"}, "start: cannot be combined with cron"),
        ({"every": "3d", "timezone": "UTC"}, "unless start or end is set"),
        ({"start": "2027-01-01"}, "requires either cron or every"),
    ],
)
def test_a_mistake_in_code_is_rejected_at_once(times, error):
    with pytest.raises(InvalidTask, match=error):
        rule_in_code(**times)
