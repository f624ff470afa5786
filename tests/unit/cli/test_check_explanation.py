"""What ``chronosd check`` says of a valid file: probable mistakes, and database connections."""

import pytest

from chronosd.cli.check_explanation import describe
from chronosd.config.load import load
from chronosd.handlers.loading.check import check_imports
from tests.support.apps.application import own_application as own_application
from tests.support.rigs.config_text import MINIMAL, read

CRON = "schedules: {s: {kind: k, cron: '%s'}}"


@pytest.fixture
def warned(tmp_path, own_application):
    def of(line):
        (tmp_path / "chronos.yaml").write_text("queues: [default]\nhandlers: {k: 'builtins:id'}\n" + line)
        report = check_imports(load(tmp_path / "chronos.yaml"))
        assert report.problems == []
        return report.warnings

    return of


@pytest.mark.parametrize(
    ("line", "typed", "clear", "said"),
    [
        ("max_payload: %s", "100MiB", "47MiB", "max_payload: capped at 47MiB"),
        (CRON, "*/45 * * * *", "*/30 * * * *", "only minute 0,45,"),
        (CRON, "* */2 * * *", "* 9-17 * * *", "60 times"),
        (CRON, "TZ=EST 0 9 * * *", "TZ=America/New_York 0 9 * * *", "no daylight saving time"),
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
