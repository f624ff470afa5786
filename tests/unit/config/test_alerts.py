"""The key ``alerts``, whose URLs no message may show."""

import sys

import pytest

from chronosd import ConfigError
from chronosd.config.alerts import check_urls
from chronosd.config.diff import difference
from chronosd.config.load import load, load_for_client
from chronosd.config.pitfalls import pitfalls
from chronosd.in_process.settings import of_file
from chronosd.inspector.doctor.finding import Expected

URL = "slack://T1/B2/s3cret"


@pytest.fixture
def file(tmp_path):
    def file(alerts, more=""):
        (path := tmp_path / "chronos.yaml").write_text(
            f"queues: [mail]\nhandlers: [t]\n{more}alerts: {alerts}\n"
        )
        return path

    return file


@pytest.mark.parametrize(
    "alerts",
    [
        *(URL, f"[{URL}]", f"{{{URL}}}", f"{{to: [{URL}}}", f"{{to: {{{URL}: 1}}}}", f"{{to: [[{URL}]]}}"),
        *(f'{{to: ["{URL}]}}', f"{{too: [{URL}]}}", f"{{to: [{URL}], {URL}}}", f"\n  to:\n  {URL}: x: y"),
        *("{to: s3cret}", "{to: [s3cret]}", "{to: []}", "{to: ['${EMPTY:-}']}", "{}"),
        *("{to: 'json://u:${x@chat/s3cret'}", "{to: 'json://u:${s3cret!}@chat'}", "{to: '${EMPTY:-s3cret}'}"),
        *("{to: [slak://s3cret]}", "{to: ['slack://s3cret/%']}", f"{{to: [{URL}, 'mailto://s3cret@']}}"),
    ],
)
def test_a_mistake_is_reported_without_the_url(file, alerts, capfd, caplog):
    with pytest.raises(ConfigError) as caught:
        check_urls(load(file(alerts)))
    assert "chronos.yaml:" in str(caught.value)
    assert "s3cret" not in f"{caught.value.problems} {capfd.readouterr()} {caplog.text}"


def test_a_missing_extra_is_named(file, monkeypatch):
    monkeypatch.setitem(sys.modules, "apprise", None)
    with pytest.raises(ConfigError, match=r"chronos.yaml:3:1: alerts: requires apprise; run: pip install"):
        check_urls(load(file(f"{{to: {URL}}}")))


def test_a_reload_logs_changes_without_the_urls(file):
    old, new = load(file(f"{{to: {URL}}}")), load(file(f"{{to: [{URL}2], wait: {{mail: 30s, bulk: off}}}}"))
    assert difference(old, new).lines == (
        "alerts.to: [**********] to [**********]",
        "alerts.wait: 5m to {mail: 30s, bulk: false}",
    )
    assert "s3cret" not in f"{difference(load(file('null')), new).lines} {new!r}"


def test_a_client_needs_neither_the_variable_nor_a_warning_of_it(file):
    path = file("{to: ['${NO_SUCH_VARIABLE}'], wait: 2s}")
    config, warnings = load_for_client(path)
    assert (Expected.of(config).wait_s("mail"), warnings) == (2, [])
    assert of_file(path, {}).alerts.wait == 2
    with pytest.raises(ConfigError, match="NO_SUCH_VARIABLE is not set") as caught:
        load_for_client(path, needs=["alerts"])
    assert len(caught.value.problems) == 1


@pytest.mark.parametrize(
    ("wait", "limits"),
    [
        ("1h", [3600, 3600, 3600]),
        ("false", [None, None, None]),
        ("{mail: 30s}", [30, 30, 300]),
        ("{mail: false, mail.high: 2, bulk: 1h}", [None, 2, 3600]),
    ],
)
def test_wait_applies_to_all_queues_or_to_each_with_its_levels(file, wait, limits):
    expected = Expected.of(load(file(f"{{to: {URL}, wait: {wait}}}", "django: settings\n")))
    assert [expected.wait_s(queue) for queue in ("mail", "mail.high", "bulk")] == limits


def test_a_misspelt_queue_gets_a_warning(file):
    (warning,) = pitfalls(load(file(f"{{to: {URL}, wait: {{mial: 30s}}}}")))
    assert "alerts.wait.mial: is not a queue of this file" in warning
