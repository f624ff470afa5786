"""The check names the settings that lapse when chronos.yaml keeps the old kind of a renamed function."""

import pytest

from chronosd.config.load import load
from chronosd.handlers.loading.check import check_imports
from tests.support.apps.application import own_application as own_application

KEPT = "handlers: [renamed, {old: 'renamed:f'}]\n"
LIMIT = "{max_in_flight: 1}"


@pytest.fixture
def warned(tmp_path, own_application):
    def of(options, text):
        source = f"from chronosd import handler\n@handler('new', {options})\ndef f(**_): ..."
        (tmp_path / "renamed.py").write_text(source)
        (tmp_path / "chronos.yaml").write_text(text if "queues" in text else f"{text}\nqueues: [default]")
        report = check_imports(load(tmp_path / "chronos.yaml"))
        assert bool(report.problems) == report.is_permanent
        return [f"error: {text}" for text in report.problems] or report.warnings

    return of


@pytest.mark.parametrize(
    ("options", "text", "lapsed", "fixed", "said"),
    [
        (
            "",
            KEPT + "queues: {default: {per_kind: {%s}}}",
            f"old: {LIMIT}",
            f"old: {LIMIT}, new: {LIMIT}",
            ":2:31: queues.default.per_kind.old: does not limit kind new",
        ),
        (
            "",
            KEPT + "queues: {default: {per_kind: {%s}}}",
            f"new: {LIMIT}",
            f"old: {LIMIT}, new: {LIMIT}",
            "per_kind.new: does not limit kind old",
        ),
        (
            "",
            "handlers: [renamed, {old: {import: 'renamed:f', timeout: 2h}}%s]",
            "",
            ", {new: {timeout: 1h}}",
            ":1:49: handlers.old.timeout: does not apply to kind new",
        ),
        (
            "",
            "handlers: [renamed, {new: {retry_on: []}}, {old: {import: 'renamed:f'%s}}]",
            "",
            ", retry_on: []",
            "handlers.new.retry_on: does not apply to kind old",
        ),
        (
            "unique='1h', max_retry=0",
            KEPT + "schedules: {s: {kind: %s, every: 1h}}",
            "old",
            "new",
            "does not get the declared max_retry, unique; write new",
        ),
        (
            "max_retry=0",
            KEPT + "on_dead_letter: {kind: %s}",
            "old",
            "new",
            "does not get the declared max_retry",
        ),
        (
            "every='1h'",
            KEPT + "schedules: {s: {kind: %s, every: 1h}}",
            "old",
            "new",
            "cannot replace schedule",
        ),
        (
            "every='1h'",
            KEPT + "schedules: {%s: {kind: new, every: 2h}}",
            "old",
            "new",
            "both fire; rename it to new",
        ),
    ],
)
def test_a_lapsed_setting_is_reported_once_and_not_after_its_remedy(
    warned, options, text, lapsed, fixed, said
):
    (warning,) = warned(options, text % lapsed)
    assert said in warning
    assert warning.startswith("error: ") == (options == ""), "limits and overrides are errors"
    assert warned(options, text % fixed) == []


def test_the_recipe_alone_gets_no_warning(warned):
    assert warned("timeout='1h', unique='1h', every='1h'", KEPT) == []
