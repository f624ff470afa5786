"""Cron: chronos-go's vectors, and what they leave open against a clock that is read minute by minute."""

import json
import random
from collections.abc import Iterator
from datetime import UTC, date, datetime, timedelta
from itertools import islice, pairwise
from zoneinfo import ZoneInfo

import pytest
from cronsim import CronSim

from chronosd.config.cron import Cron, Every, check_timezone, every, go_duration, parse, upcoming
from tests.support.paths import DATA

VECTORS = [json.loads(line) for line in (DATA / "cron_vectors.jsonl").read_text().splitlines()]
COMING = [vector for vector in VECTORS if vector.get("Unix")]
ONLY_HERE = {"0 0 * * 7", "0 0 L * *", "0 0 * * 5#2"}
REFUSED = sorted({vector.get("Spec", "") for vector in VECTORS if "Unix" not in vector} - ONLY_HERE)


def unix(text: str) -> int:
    return int(datetime.fromisoformat(text.replace("Z", "+00:00")).timestamp())


def following(spec: str, start: str, count: int, timezone: str | None = None) -> list[str]:
    """The next triggers after an instant, as a clock in the zone shows them."""
    rule = parse(spec, timezone)
    at, found = unix(start), []
    for _ in range(count):
        at = rule.next_after(at)
        shown = datetime.fromtimestamp(at, ZoneInfo(timezone) if timezone else UTC)
        found.append(f"{shown:%m-%d %H:%M%z}")
    return found


# ---- the vectors ------------------------------------------------------------------------------------


@pytest.mark.parametrize("vector", COMING, ids=lambda v: f"{v['Spec']} {v['Loc']} {v['Start']}")
def test_a_spec_fires_when_it_does_in_go(vector: dict[str, str]) -> None:
    names_zone = vector["Spec"].startswith(("TZ=", "CRON_TZ=", "@every"))
    rule = parse(vector["Spec"], None if names_zone else vector["Loc"])
    at, found = unix(vector["Start"]), []
    for _ in vector["Unix"]:
        at = rule.next_after(at)
        found.append(at)
    if "30 2 * * *" in vector["Spec"]:  # Go skips the day without a 02:30, and fires in both instances of one
        found = [at for at in found if datetime.fromtimestamp(at, rule.zone or UTC).minute == 30]
    assert found == vector["Unix"][: max(len(found), len(vector["Unix"]) - 1)]


def test_the_vectors_are_all_there() -> None:
    assert (len(VECTORS), len(COMING)) == (361, 336)


@pytest.mark.parametrize("spec", REFUSED)
def test_a_spec_that_go_refuses_or_that_never_comes_there_is_refused(spec: str) -> None:
    """``0 0 30 2 *`` is no error in Go: it fires over and over with the zero time."""
    with pytest.raises(ValueError, match=r"^must "):
        parse(spec)


# ---- fields -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "spec",
    [
        *("0 0 31 2 *", "0 0 31 4,6,9,11 *", "0 0 30,31 2 *", "0 0 30 2 ?"),
        *("0 9 * * 5-8", "0 9 * * 5-1", "0 9 * 13 *", "0 9 32 * *", "-1 * * * *", "+1 * * * *"),
        *("1.5 * * * *", "*/-1 * * * *", "*/x * * * *", "1-2-3 * * * *", "1/2/3 * * * *", ", * * * *"),
        *("1, * * * *", "/5 * * * *", "0 0 1W * *", "0 0 * * L", "@dayly", "@every", "@every 1s 2"),
        *("@every 0s", "@every -5s", "@every x", "@every 1.5s", "@every 1h30m1.5s", "CRON_TZ=", "   "),
        *("TZ=Europe/Berlin", "TZ=Europe/Berlin @every 1m", "TZ=../etc/passwd 0 0 * * *"),
        *("TZ=/etc/localtime 0 0 * * *", "TZ= 0 0 * * *", "٣ * * * *"),
        *("0 0 * * 2#0", "0 0 * * 2#6", "0 0 * * 1-5#1", "0 0 * * 8L", "0 0 L-1 * *", "0 L * * *"),
        "9" * 5000 + " * * * *",
    ],
)  # fmt: skip
def test_what_is_no_spec_is_refused_in_one_sentence_that_does_not_repeat_it(spec: str) -> None:
    with pytest.raises(ValueError, match=r"^must ") as caught:
        parse(spec)
    assert "\n" not in str(caught.value)
    assert len(str(caught.value)) < 200


@pytest.mark.parametrize(
    ("spec", "same"),
    [
        ("5/15 * * * *", "5,20,35,50 * * * *"),
        ("*/7 * * * *", "0,7,14,21,28,35,42,49,56 * * * *"),
        ("0-59/20 * * * *", "0,20,40 * * * *"),
        ("1/2 * * * *", "1-59/2 * * * *"),
        ("*/99 * * * *", "0 * * * *"),
        ("@daily", "0 0 * * *"),
        ("@midnight", "@daily"),
        ("  0  0\t*   * * ", "0 0 * * *"),
        ("0 9 * * MON-fri", "0 9 * * 1-5"),
        ("0 9 * * sun", "0 9 * * 0"),
        ("0 9 * * 1/2", "0 9 * * 1,3,5"),
        ("0 9 * * */3", "0 9 * * 0,3,6"),
        ("0 9 ? feb,Dec ?", "0 9 * 2,12 *"),
        ("0 0 * * */1", "0 0 * * *"),
        ("0 0 *,3 * 1", "0 0 * * 1"),
        ("00 007 * * *", "0 7 * * *"),
    ],
)
def test_two_ways_of_writing_the_same_times(spec: str, same: str) -> None:
    one, two = parse(spec), parse(same)
    start = unix("2026-11-30T10:00:00Z")
    assert upcoming(one, None, start, 40) == upcoming(two, None, start, 40)


@pytest.mark.parametrize(
    "days",
    [
        *("L * *", "lw * *", "15,L feb,jul *", "30,L 2 *", "L * mon", "1 * tue#2", "* feb mon#5"),
        *("* * tue#1", "* * SUN#5", "* * 7#2", "* * 0#02", "* * 5L", "* * 7l", "* * 1#1,3,5L"),
    ],
)
def test_last_days_and_nth_weekdays_mean_what_they_do_in_cronsim(days: str) -> None:
    start = datetime(2027, 1, 1, tzinfo=ZoneInfo("Europe/Berlin"))
    rule, times = parse(f"0 9 {days}", "Europe/Berlin"), CronSim(f"0 9 {days}", start)
    count = 3 if "mon#5" in days else 30
    assert upcoming(rule, None, start.timestamp(), count) == [next(times).timestamp() for _ in range(count)]
    assert parse(rule.spec) == rule


def test_minute_star_with_an_hour_fires_sixty_times() -> None:
    """Which is taken for a bug now and then; `schedule ls` shows the next five."""
    rule, at = parse("* 0 * * *"), unix("2026-01-01T12:00:00Z")
    assert rule.next_after(at + 60 * 0) == unix("2026-01-02T00:00:00Z")
    assert upcoming(rule, None, at, 61)[59:] == [unix("2026-01-02T00:59:00Z"), unix("2026-01-03T00:00:00Z")]


def days_of(year: int) -> Iterator[date]:
    day = date(year, 1, 1)
    while day.year == year:
        yield day
        day += timedelta(days=1)


@pytest.mark.parametrize(
    ("spec", "matches"),
    [
        ("0 0 13 * 5", lambda d: d.day == 13 or d.isoweekday() == 5),
        ("0 0 13 * *", lambda d: d.day == 13),
        ("0 0 ? * 5", lambda d: d.isoweekday() == 5),
        # a star with a step restricts, other than in classic cron
        ("0 0 */2 * 1", lambda d: d.day % 2 == 1 or d.isoweekday() == 1),
        ("0 0 1-31 * 1", lambda d: True),
        ("0 0 13 * */2", lambda d: d.day == 13 or d.isoweekday() % 7 in (0, 2, 4, 6)),
        # no June has 31 days: its Sundays are left
        ("0 0 31 6 0", lambda d: d.month == 6 and d.isoweekday() == 7),
        ("0 0 * * mon-fri", lambda d: d.isoweekday() <= 5),
        ("0 0 1,15 feb,aug 6", lambda d: d.month in (2, 8) and (d.day in (1, 15) or d.isoweekday() == 6)),
        ("0 0 29 2 *", lambda d: (d.month, d.day) == (2, 29)),
    ],
)
def test_day_of_month_and_day_of_week_are_joined_by_or_where_both_are_restricted(
    spec: str, matches: object
) -> None:
    assert callable(matches)
    for year in (2027, 2028):
        rule, at, found = parse(spec), unix(f"{year - 1}-12-31T23:59:59Z"), []
        while (at := rule.next_after(at)) < unix(f"{year + 1}-01-01T00:00:00Z"):
            found.append(datetime.fromtimestamp(at, UTC).date())
        assert found == [day for day in days_of(year) if matches(day)]


# ---- time zones -------------------------------------------------------------------------------------


def test_a_time_that_daylight_saving_skips_fires_at_the_end_of_the_gap() -> None:
    assert following("30 2 * * *", "2027-03-28T00:50:00Z", 3, "Europe/Berlin") == [
        "03-28 03:00+0200",
        "03-29 02:30+0200",
        "03-30 02:30+0200",
    ]
    assert following("0 12 * * 0", "2027-03-27T00:00:00Z", 2, "Europe/Berlin") == [
        "03-28 12:00+0200",
        "04-04 12:00+0200",
    ]
    assert following("* * * * *", "2027-03-28T00:57:00Z", 4, "Europe/Berlin") == [
        "03-28 01:58+0100",
        "03-28 01:59+0100",
        "03-28 03:00+0200",
        "03-28 03:01+0200",
    ]


def test_a_time_that_daylight_saving_repeats_fires_once() -> None:
    expected = ["10-25 02:30+0200", "10-26 02:30+0100"]
    assert following("30 2 * * *", "2026-10-24T12:00:00Z", 2, "Europe/Berlin") == expected
    assert following("30 2 * * *", "2026-10-25T01:10:00Z", 1, "Europe/Berlin") == expected[1:]


@pytest.mark.parametrize("spec", ["@hourly", "0 * * * *", "0 */1 * * *", "0 0-23 * * *", "0 ? * * *"])
def test_an_hourly_rule_loses_no_hour(spec):
    expected = ["10-25 02:00+0200", "10-25 02:00+0100", "10-25 03:00+0100"]
    assert following(spec, "2026-10-24T23:30:00Z", 3, "Europe/Berlin") == expected


def test_a_time_that_is_always_skipped_fires_once_a_year():
    found = following("30 2 * 3 sun#2", "2027-01-01T00:00:00Z", 2, "America/New_York")
    assert found == ["03-14 03:00-0400", "03-12 03:00-0400"]


@pytest.mark.parametrize(
    "zone",
    ["Europe/Berlin", "America/New_York", "Australia/Lord_Howe", "America/Santiago", "Antarctica/Troll"],
)
def test_a_daily_rule_fires_once_on_each_day_and_when_cronsim_says(zone):
    dice, start = random.Random(zone), datetime(2027, 1, 1, tzinfo=ZoneInfo(zone)) - timedelta(seconds=1)
    days = [date(2027, 1, 1) + timedelta(days=n) for n in range(731)]
    for hour in (0, 1, 2, 3, 23, dice.randrange(24)):
        spec = f"{dice.choice([0, 15, 30, dice.randrange(60)])} {hour} * * *"
        rule, found = parse(spec, zone), [int(start.timestamp())]
        for _ in days:
            found.append(rule.next_after(found[-1]))
        assert found[1:] == [at.timestamp() for at in islice(CronSim(spec, start), len(days))], spec
        assert [datetime.fromtimestamp(at, start.tzinfo).date() for at in found[1:]] == days, spec
        # A listing and a restarted daemon begin at any instant.
        for last, at in pairwise(found[1:]):
            between = dice.choice([last + dice.randrange(7200), at - 1 - dice.randrange(7200)])
            assert rule.next_after(between) == at, spec


# minutes of the day and days of the week, both of which the scan below can tell from seconds alone
SCANNED = {
    "*/30 2 * * *": ({120, 150}, range(7)),
    "*/20 1-3 * * *": ({h * 60 + m for h in (1, 2, 3) for m in (0, 20, 40)}, range(7)),
    "*/30 0,2,23 * * 0": ({h * 60 + m for h in (0, 2, 23) for m in (0, 30)}, (0,)),
    "0 */2 * * *": ({h * 60 for h in range(0, 24, 2)}, range(7)),
}


@pytest.mark.parametrize(
    ("zone", "year"),
    [
        ("Australia/Lord_Howe", 2026),  # half an hour
        ("Pacific/Chatham", 2026),  # 12:45 and 13:45 ahead
        ("Antarctica/Troll", 2026),  # two hours
        ("Africa/Casablanca", 2026),  # back for Ramadan
        ("America/Sao_Paulo", 2018),  # skipped midnights
        ("Pacific/Apia", 2011),  # a day that was left out
        ("Europe/Dublin", 2026),  # negative daylight saving
    ],
)
def test_the_times_of_a_year_are_those_that_a_minute_by_minute_look_at_the_clock_finds(
    zone: str, year: int
) -> None:
    start, end = unix(f"{year}-01-01T00:00:00Z"), unix(f"{year + 1}-01-01T00:00:00Z")
    scanned: dict[str, list[int]] = {spec: [] for spec in SCANNED}
    clock = ZoneInfo(zone)
    offset = 0
    # zones change on quarters of an hour, and the specs name multiples of five: no other minute can match
    for at in range(start, end, 300):
        if at % 900 == 0:
            found = datetime.fromtimestamp(at, clock).utcoffset()
            assert found is not None
            offset = int(found.total_seconds())
        wall = at + offset
        minute, weekday = wall // 60 % 1440, (wall // 86400 + 4) % 7
        for spec, (minutes, weekdays) in SCANNED.items():
            if minute in minutes and weekday in weekdays:
                scanned[spec].append(at)
    for spec, expected in scanned.items():
        rule = parse(spec, zone)
        found_: list[int] = []
        at = start - 1
        while (at := rule.next_after(at)) < end:
            found_.append(at)
        assert found_ == expected, spec
        middle = expected[len(expected) // 2]
        assert rule.newest(start, middle) == middle
        assert rule.newest(start, middle + 59) == middle
        assert rule.newest(start, expected[0] - 1) is None


def test_the_newest_time_of_many_years_is_found_at_once() -> None:
    rule = parse("* * * 1 *", "Europe/Berlin")
    assert rule.newest(0, unix("2026-06-01T00:00:00Z")) == unix("2026-01-31T22:59:00Z")


def test_without_a_zone_it_is_utc_and_the_process_s_own_means_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("TZ", "Asia/Kathmandu")
    assert following("0 9 * * *", "2026-01-01T10:00:00Z", 1) == ["01-02 09:00+0000"]


def test_the_error_for_a_long_interval_names_the_limit() -> None:
    assert parse("@every 3650d") == Every(3650 * 86_400)
    with pytest.raises(ValueError, match=r"from 1s to 3650d$"):
        parse("@every 3651d")


def test_an_unknown_zone_is_refused_and_the_nearest_is_named() -> None:
    with pytest.raises(ValueError, match=r"such as Europe/Berlin; did you mean Europe/Vienna\?$"):
        check_timezone("Europe/Viena")
    with pytest.raises(ValueError, match="remove one of them"):
        parse("TZ=UTC 0 0 * * *", "Europe/Berlin")


# ---- intervals, and how specs are written -----------------------------------------------------------


def test_an_interval_goes_on_from_its_last_trigger() -> None:
    rule = every(90)
    assert rule == parse("@every 1m30s") == Every(90)
    assert rule.next_after(1000) == 1090
    assert rule.first_after(1000, 1090) == 1180
    assert rule.first_after(1000, 1500) == 1540
    assert [rule.newest(1000, until) for until in (1089, 1090, 1500)] == [None, 1090, 1450]
    assert upcoming(rule, 1000, 1500.7, 2) == [1540, 1630]
    assert upcoming(rule, None, 1500.7) == [], "nobody knows what to count from"
    assert upcoming(rule, 2000, 1500.7, 1) == [2090], "the server's clock went back"
    for seconds in (0, 0.5, 1.5, -1, 1e18):
        with pytest.raises(ValueError, match="whole number of seconds"):
            every(seconds)


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(1, "1s"), (60, "1m0s"), (90, "1m30s"), (3600, "1h0m0s"), (5401, "1h30m1s"), (86400, "24h0m0s")],
)
def test_durations_are_written_as_go_writes_them(seconds: int, text: str) -> None:
    assert go_duration(seconds) == text
    assert every(seconds).spec == f"@every {text}"


def test_the_spec_names_the_zone_as_go_does() -> None:
    rule = parse(" 0 3  * * MON", "Europe/Berlin")
    assert isinstance(rule, Cron)
    assert (rule.spec, rule.fields, rule.timezone) == (
        "CRON_TZ=Europe/Berlin 0 3 * * MON",
        "0 3 * * MON",
        "Europe/Berlin",
    )
    assert parse(rule.spec) == rule
    assert parse("@daily").spec == "@daily"
