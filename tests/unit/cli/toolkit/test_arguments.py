"""The times of ``--at`` and ``--since``."""

from datetime import UTC, datetime

import pytest

from chronosd.cli.toolkit.arguments import parse_at, since_seconds
from chronosd.errors import InvalidTask

NINE = datetime(2027, 3, 1, 9, tzinfo=UTC)
NOW = 1_900_000_000.0


@pytest.mark.parametrize(
    "text",
    [
        "2027-03-01T09:00:00Z", "20270301T0900Z", "2027-03-01t09:00z", "2027-03-01 09:00 UTC",
        " 2027-03-01  9:00utc\r", "2027-03-01 10:00:00 +0100", "2027-03-01 03:30 GMT-5:30",
        "2027-03-01 11:00 UTC+2", "2027-03-01 10:00 europe/berlin", "2027-03-01T10:00:00.000+01:00",
    ],
)  # fmt: skip
def test_a_time_with_its_zone_is_read(text):
    assert parse_at(text) == NINE
    assert since_seconds(text, lambda: NOW) == NINE.timestamp()


@pytest.mark.parametrize("text", ["0", "946684800", "1803891600.5", "2027030109", "253402300799"])
def test_unix_seconds_keep_their_meaning(text):
    assert parse_at(text) == float(text)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        *((text, "looks like a date") for text in ("20270301", "15032027", "0900", "202703010900")),
        ("1803891600000", "not milliseconds"),
        ("2027-03-01", "needs a time zone"),
        ("2027-03-01 09.30 UTC", "must be a time"),
        ("2027-03-01 09:00+01:00 UTC", "must be a time"),
        ("nan", "must be a time"),
        ("2027-03-01 09:00 PM UTC", "24-hour"),
        ("2027-07-01 09:00 EST", "an offset"),
        ("2027-03-01 09:00 Europe/Berlni", "did you mean Europe/Berlin"),
        ("2027-03-28 02:30 Europe/Berlin", "clock change"),
        ("2027-10-31 02:30 Europe/Berlin", "clock change"),
    ],
)
def test_an_ambiguous_time_is_refused_with_its_cause(text, cause):
    with pytest.raises(InvalidTask, match=f"^--at .*{cause}"):
        parse_at(text)
    with pytest.raises(InvalidTask, match=f"^--since .*{cause}"):
        since_seconds(text, lambda: NOW)


@pytest.mark.parametrize("text", ["+300", "1430", "5m", "in 5 minutes"])
def test_a_delay_is_not_a_time_in_1970(text):
    with pytest.raises(InvalidTask, match="for a delay, use --in"):
        parse_at(text)


@pytest.mark.parametrize(
    ("text", "ago_s"),
    [("2h", 7200), ("2 hours ago", 7200), ("-2h", 7200), ("31536000", 31_536_000), ("20000d", 1.728e9)],
)
def test_since_counts_a_duration_back_from_now(text, ago_s):
    assert since_seconds(text, lambda: NOW) == NOW - ago_s
