"""The warning of cron times that daylight saving skips or repeats."""

from datetime import UTC, datetime

import pytest

from chronosd.config.cron import Cron, parse, upcoming
from chronosd.config.daylight_saving import daylight_warning

NOW = datetime(2025, 1, 1, tzinfo=UTC).timestamp()


def test_the_warning_says_what_the_scheduler_does():
    rule = parse("30 2 * * *", "Europe/Berlin")
    assert daylight_warning(rule, NOW) == (
        "daylight saving time in Europe/Berlin skips 02:30 on 2025-03-30 (no task is enqueued for it)"
        " and repeats 02:30 on 2025-10-26 (two tasks are enqueued for it);"
        " choose an hour other than 2, or use UTC"
    )
    days = [f"{datetime.fromtimestamp(at, rule.zone):%F}" for at in upcoming(rule, None, NOW, 365)]
    assert (days.count("2025-03-30"), days.count("2025-10-26")) == (0, 2)


@pytest.mark.parametrize(
    ("fields", "zone", "said"),
    [
        ("0 2 * * *", "America/New_York", "skips 02:00 on 2025-03-09 (no task is enqueued for it); choose"),
        ("0 1,13 * * *", "America/New_York", "New_York repeats 01:00 on 2025-11-02"),
        ("0 1 * * *", "America/New_York", "other than 1 and 2"),
        ("30 1 1 * *", "America/New_York", "repeats 01:30 on 2026-11-01"),
        ("@daily", "America/Havana", "skips 00:00 on 2025-03-09"),
        ("*/20 2 * * sun", "Europe/Berlin", "skips 02:00"),
        ("15 2 * * *", "Australia/Lord_Howe", "skips 02:15"),
    ],
)
def test_a_fixed_time_within_a_change_is_named(fields, zone, said):
    assert said in daylight_warning(parse(fields, zone), NOW)


@pytest.mark.parametrize(
    ("fields", "zone"),
    [
        *((fields, "Europe/Berlin") for fields in ("0 3 * * *", "59 1 * * *", "30 2 * * 1-5", "0 2 1 * *")),
        *((fields, "Europe/Berlin") for fields in ("@hourly", "@daily", "0 */2 * * *", "0 0-6 * * *")),
        *(("30 2 * * *", zone) for zone in (None, "UTC", "Asia/Tokyo", "Australia/Lord_Howe")),
    ],
)
def test_other_times_and_intervals_get_no_warning(fields, zone):
    assert daylight_warning(parse(fields, zone), NOW) is None


@pytest.mark.parametrize(("fields", "most"), [("30 2 * * *", 2), ("30 2 1 1 *", 25), ("* 2 * * *", 2)])
def test_the_expression_is_evaluated_only_for_the_times_that_may_match(monkeypatch, fields, most):
    """An evaluation is slow, and twelve years have 1,440 minutes of changes."""
    asked, matches = [], Cron.matches
    monkeypatch.setattr(Cron, "matches", lambda rule, time: asked.append(time) or matches(rule, time))
    daylight_warning(parse(fields, "Europe/Berlin"), NOW)
    assert 0 < len(asked) <= most
