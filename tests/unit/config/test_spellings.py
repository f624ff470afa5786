"""A value as people type it means the same as its clean form, or the error names the cause."""

from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from chronosd.config import cron
from chronosd.config.users import read_users
from tests.support.rigs.config_text import MINIMAL, problems, read

ZONE = MINIMAL + "schedules: {s: {kind: k, cron: '0 3 * * *', timezone: '%s'}}"
QUEUE = "handlers: [app]\nqueues: {a: %s}"
SAME = {
    MINIMAL + "recycle: {max_memory: %s}": {
        "4.1GB": 4_100_000_000, "1.2GiB": 1_288_490_189, "512Mi": "512MiB", "512mb": "512MB", "2 gib": "2GiB",
    },
    MINIMAL + "timeout: %s": {
        "30 s": 30, "5min": 300, "1h 30m": 5400, "2 days": "48h", "2w": "14d", "1 Hour, 5 mins": 3900,
        "'30'": 30,
    },
    MINIMAL + "log: {level: %s}": {"INFO": "info", "warn": "warning", "WARN": "warning"},
    MINIMAL + "workers: %s": {"'4'": 4, "1_000": 1000},
    MINIMAL + "strict_priority: %s": {"yes": "true", "'On'": "true", "'true'": "true", "NO": "false"},
    QUEUE: {"'3'": 3},
    QUEUE % "{rate_limit: %s}": {"100/min": "100/m", "10/sec": "10/s", "5 per hour": "5/h", "9 / day": "9/d"},
    MINIMAL + "pools: {p: {queues: %s}}": {"default": "[default]"},
    MINIMAL + "middleware: %s": {"app:around": "[app:around]"},
    MINIMAL + "pythonpath: %s": {"src": "[src]"},
    MINIMAL + "http: {listen: '127.0.0.1:1', proxy: {user_header: U, trusted: %s}}": {"'::1'": "['::1']"},
    MINIMAL + "schedules: {s: {kind: k, every: 1h, key: %s}}": {"42": "'42'"},
    "queues: %s\nhandlers: [app]": {"mail": "[mail]"},
    "queues: [q]\nhandlers: %s": {"app": "[app]"},
    "queues: [q]\nhandlers: [app, {k: {retry_on: %s}}]": {"OSError": "[OSError]"},
    ZONE: {"utc": "UTC", "america/new york": "America/New_York"},
}  # fmt: skip


@pytest.mark.parametrize(
    ("typed", "clean"), [(file % a, file % b) for file, pairs in SAME.items() for a, b in pairs.items()]
)
def test_another_spelling_is_the_same_configuration(typed, clean):
    assert read(typed) == read(clean)


@pytest.mark.parametrize("end", ["\r", "\n", "\r\n"])
def test_a_line_end_after_a_variable_is_not_part_of_it(end):
    text = MINIMAL + "namespace: ${ENV}-shop\nworkers: ${N}\nname: ${EMPTY:-blue}"
    config = read(text, ENV=f"prod{end}", N=f"4{end}", EMPTY=end)
    assert (config.namespace, config.workers, config.name) == ("prod-shop", 4, "blue")


@pytest.mark.parametrize(
    ("file", "value", "items"),
    [
        ("handlers: [app]\nqueues: %s", "a,b", "[a, b]"),
        ("handlers: [app]\nqueues: %s", " a, b,\n", "[a, b]"),
        ("handlers: [app]\nqueues: [a, b, c]\npools:\n  p:\n    queues: %s", "a,b", "[a, b]"),
        ("queues: [q]\nhandlers: %s", "app.mail,app.ocr", "[app.mail, app.ocr]"),
    ],
)
def test_commas_in_a_variable_separate_the_items_of_a_list(file, value, items):
    assert read(file % "${LIST}", LIST=value) == read(file % items)


def test_a_variable_that_is_an_item_stays_one_item():
    assert list(read("handlers: [app]\nqueues: ['${LIST}']", LIST="a,b").queues) == ["a,b"]


@pytest.mark.parametrize("value", [",", "secret,secret", "a,secret b"])
def test_a_mistake_in_such_a_list_names_the_variable_and_not_its_value(value):
    (problem,) = problems("handlers: [app]\nqueues: ${LIST}", LIST=value)
    assert "${LIST}" in problem
    assert "secret" not in problem


def test_a_users_file_may_begin_with_a_byte_order_mark(tmp_path):
    path = tmp_path / "users"
    path.touch(0o600)
    path.write_text("ada read -\r\n", "utf-8-sig")
    users, mistakes = read_users(path)
    assert (list(users), mistakes) == (["ada"], [])


@pytest.mark.parametrize(
    ("line", "end"),
    [
        ("max_payload: 5M", 'M may mean MiB or MB (got "5M")'),
        ("timeout: 3M", 'write m for minutes, and months or years as days (got "3M")'),
        *(
            (text, "line 3 has a no-break space (U+00A0); replace it with a space")
            for text in ("workers:\xa04\nname: a", "workers:\xa04")
        ),
        ("pools: {p: {queues: defualt}}", 'did you mean "default"?'),
        ("pools: {p: {queues: 'a,b'}}", 'must be a list (got "a,b")'),
        ("pythonpath: src:lib", 'must be a list (got "src:lib")'),
        ("workers: $N", "write ${N} for a variable"),
        ("workers: 1,000", "write 1000"),
        ("workers: 1,5", 'must be a whole number (got "1,5")'),
        ("retry: {base:5s}", "write a space after the colon between key and value"),
    ],
)
def test_an_ambiguous_value_is_refused_with_its_cause(line, end):
    (problem,) = problems(MINIMAL + line)
    assert problem.endswith(end)


@pytest.mark.parametrize(
    ("typed", "stored"),
    [
        ("0 9 * * 7", "0 9 * * 0"),
        ("0 9 * * sat-sun", "0 9 * * 6,0"),
        ("0 9 * * tue,FRI-MON", "0 9 * * tue,5,6,0,1"),
        ("0 9 * * 1-7/2", "0 9 * * 1,3,5,0"),
        ("0 9 * * 0-7", "0 9 * * 0,1,2,3,4,5,6"),
        ("0 9 * * 7-2", "0 9 * * 0,1,2"),
        ("0 9 * March Monday-friday", "0 9 * Mar Mon-fri"),
        ("TZ=utc @Daily", "CRON_TZ=UTC @daily"),
        ("@every 1h 30min", "@every 1h30m0s"),
        ("7 07 7 7 SUN-sat,*/7,00", "7 07 7 7 SUN-sat,*/7,00"),  # Go reads it: its id must not change
    ],
)
def test_cron_is_stored_in_a_form_that_go_reads(typed, stored):
    assert cron.parse(typed).spec == stored


@pytest.mark.parametrize(
    "name", ["CEST", "PST", "IST", "UTC+5:30", "Etc/GMT+13", "Asia/Beijing", "America/Houston", "Ireland"]
)
def test_a_zone_with_a_similar_name_is_not_suggested(name):
    (problem,) = problems(ZONE % name)
    assert ";" not in problem


@pytest.mark.parametrize("name", ["Europe/Lodnon", "Europe/Lndon", "London"])
def test_a_slip_in_the_name_of_a_zone_gets_a_suggestion(name):
    assert "did you mean Europe/London?" in problems(ZONE % name)[0]


@pytest.mark.parametrize(("name", "hours"), [("UTC+2", 2), ("GMT-8", -8), ("+09:00", 9)])
def test_the_zone_suggested_for_an_offset_has_that_offset(name, hours):
    suggested = problems(ZONE % name)[0].partition("; ")[2].split()[0]
    assert datetime(2027, 7, 1, tzinfo=ZoneInfo(suggested)).utcoffset() == timedelta(hours=hours)
