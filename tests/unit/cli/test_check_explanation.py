"""What ``chronosd check`` says of a valid file: probable mistakes, and database connections."""

import pytest

from chronosd.cli.check_explanation import describe
from chronosd.config.load import load
from chronosd.handlers.loading.check import check_imports
from tests.support.apps.application import own_application as own_application
from tests.support.rigs.config_text import MINIMAL, read

CRON = "schedules: {s: {kind: k, cron: '%s'}}"
ARGS = "schedules: {s: {kind: k, every: 1h, args: %s}}"


@pytest.fixture
def warned(tmp_path, monkeypatch, own_application):
    monkeypatch.setenv("DAYS", "30")

    def of(line):
        (tmp_path / "chronos.yaml").write_text("queues: [default]\nhandlers: {k: 'builtins:id'}\n" + line)
        report = check_imports(load(tmp_path / "chronos.yaml"))
        assert report.problems == []
        return report.warnings

    return of


@pytest.mark.parametrize(
    ("line", "typed", "clear", "said"),
    [
        ("janitor: {archived_retention: %s}", "30", "30s", "archived_retention: 30 means seconds"),
        ("janitor: {archived_retention: %s}", "'${DAYS}'", "0", "30 means seconds"),
        ("history: {keep: %s}", "30", "30s", "keep: 30 means seconds"),
        ("janitor: {max_memory: %s}", "192", "192MiB", "max_memory: 192 means bytes"),
        ("forward_interval: %s", "100", "0.1", "as in 100ms"),
        ("recycle: {max_memory: %s}", "512", "536870912", "512 bytes is too low"),
        ("max_payload: %s", "100MiB", "47MiB", "max_payload: capped at 47MiB"),
        ("max_payload: %s", "64", "64B", "64 means bytes"),
        ("max_payload: %s", "1000", "1000B", "as in 1000KiB or 1000B"),
        (CRON, "*/90 * * * *", "*/60 */24 * * *", "*/90 matches only minute 0,"),
        (CRON, "*/45 * * * *", "*/30 * * * *", "only minute 0,45,"),
        (CRON, "0 */36 * * *", "@daily", "only hour 0,"),
        (CRON, "* */2 * * *", "* 9-17 * * *", "60 times"),
        (CRON, "TZ=EST 0 9 * * *", "TZ=America/New_York 0 9 * * *", "no daylight saving time"),
        (
            CRON,
            "TZ=Europe/Berlin 30 2 * * *",
            "TZ=Europe/Berlin 30 3 * * *",
            "s.cron: daylight saving time in",
        ),
        ("schedules: {s: {kind: k, every: 1h, key: %s}}", "007", "7", "007 is read as 7"),
        ("namespace: %s", "$APP_ENV", "$$APP_ENV-${DAYS}", "write ${APP_ENV}"),
        ("redis: redis://:%s@h", "pa$secret", "pa$$secret", "$NAME is not expanded; write ${NAME}"),
        ("schedules: {%s: {kind: k, every: 1h}}", "$APP", "$$APP", "write ${APP}"),
        (ARGS, "{dry_run: no}", "{a: 'no', b: false, c: $D}", "args.dry_run: no is a string"),
        (ARGS, "{zip: 01234}", "{a: '01234', b: 0, c: 0.5}", "01234 is read as the number 1234"),
        (ARGS, "{to: [+4930123456]}", "[+5]", "args.to[0]: +4930123456 is read as the number"),
        (ARGS, "{days:30}", "{days: 30, 'a:b': null}", "is a key without a value"),
        (ARGS, "days:30", "https://example.com", "is a string"),
        (ARGS, "'{\"days\": 30}'", '{"days":30}', "remove the quotes"),
        (ARGS, "{a: None}", "{a: null}", "write null"),
        (ARGS, "{a: 10_000}", "{a: 10000}", "write 10000"),
    ],
)
def test_a_probable_mistake_gets_one_warning_and_a_clear_spelling_none(warned, line, typed, clear, said):
    (warning,) = warned(line % typed)
    assert "chronos.yaml:3:" in warning
    assert said in warning
    assert warned(line % clear) == []


@pytest.mark.parametrize(
    ("lines", "concurrency", "steady", "reloading"),
    [
        ("django: site.settings", 16, 33, 66),
        ("django: site.settings\nconcurrency: 64", 64, 129, 258),
        ("outbox: {connect: 'app:db'}\nworkers: 1", 64, 65, 130),
    ],
)
def test_database_connections_include_the_relay_and_a_reload(lines, concurrency, steady, reloading):
    config = read(MINIMAL + lines)
    said = dict(describe(config, {}))["database"]
    assert config.concurrency == concurrency
    assert f"up to {steady} connections" in said
    assert f"up to {reloading} during a reload" in said


def test_without_an_overlap_a_reload_needs_no_further_connections():
    config = read(MINIMAL + "outbox: {connect: 'app:db'}\nworkers: 1\noverlap_workers: false")
    assert dict(describe(config, {}))["database"].endswith("and 1 for the outbox relay")


def test_limits_of_keys_and_kinds_are_explained_and_a_misspelt_kind_is_warned_of(tmp_path, own_application):
    (tmp_path / "chronos.yaml").write_text(
        "handlers: {render: builtins:id}\nqueues:\n"
        "  a: {max_in_flight: 9, per_key: {max_in_flight: 2, rate_limit: 10/s}}\n"
        "  b: {per_key: {ordered: true}}\n"
        "  c: {per_kind: {render: {max_in_flight: 1}, rendre: {rate_limit: 5/m}}}\n"
    )
    config = load(tmp_path / "chronos.yaml")
    assert dict(describe(config, {}))["limits"].split("; ") == [
        "a: at most 9 tasks at once",
        "a, for each key: at most 2 tasks at once and 10 starts per second",
        "b, for each key: one task at a time, in order",
        "c, kind render: at most 1 task at once",
        "c, kind rendre: 5 starts per minute (across all hosts)",
    ]
    (line,) = check_imports(config).warnings
    assert ":5:46: queues.c.per_kind.rendre: no handler for kind 'rendre'" in line
