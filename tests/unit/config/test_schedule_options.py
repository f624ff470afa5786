"""Values that a schedule takes beside text: ``false``, a number as its key, and a zone as an object."""

import json
from datetime import UTC, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest
from click.testing import CliRunner

from chronosd import InvalidTask, handler
from chronosd.broker.tasks.options import Flow
from chronosd.broker.tasks.schedule import schedules_of
from chronosd.cli.check import check
from chronosd.config.load import load as load_config
from chronosd.handlers.loading.load import load
from chronosd.worker.task_options import declared_options
from tests.support.apps.application import own_application as own_application

TASKS = """
from zoneinfo import ZoneInfo
from chronosd import handler

@handler("k", key=lambda user: user, expires="1m")
def f(user: int = 7): ...

f.schedule("declared", every=1)
f.schedule("off", cron="0 9 * * *", timezone=ZoneInfo("Europe/Berlin"), key=False, expires=False)
f.schedule("number", every=2, key=0)
"""
FILE = """
queues: default
handlers: scheduled
schedules:
  file-off: {kind: k, every: 3, key: false, expires: false}
  file-number: {kind: k, every: 4, key: 42, expires: off}
  file-text: {kind: k, every: 5, key: "false"}
"""


@pytest.fixture
def file(tmp_path, own_application):
    (tmp_path / "scheduled.py").write_text(TASKS)
    (tmp_path / "chronos.yaml").write_text(FILE)
    return tmp_path / "chronos.yaml"


def test_false_turns_off_what_the_kind_declares_and_a_number_is_a_key(file):
    config = load_config(file)
    declared = json.loads(json.dumps(declared_options(config, load(config).report)))
    assert {schedule.name: schedule.options.flow for schedule in schedules_of(config, declared)} == {
        "declared": Flow("7", 0, 60_000),
        "off": None,
        "number": Flow("0", 0, 60_000),
        "file-off": None,
        "file-number": Flow("42", 0, 0),
        "file-text": Flow("false", 0, 60_000),
    }


@pytest.mark.integration
def test_check_lists_such_schedules(file):
    result = CliRunner().invoke(check, ["-c", str(file), "--json"], catch_exceptions=False)
    assert json.loads(result.stdout)["schedules"]["off"]["spec"] == "CRON_TZ=Europe/Berlin 0 9 * * *"


def test_a_zone_needs_a_name(own_application):
    for zone, name in ((UTC, "UTC"), (ZoneInfo("Asia/Tokyo"), "Asia/Tokyo")):
        (schedule,) = handler("k", cron="0 9 * * *", timezone=zone)(lambda: None).declaration.schedules
        assert schedule.config.timezone == name
    with pytest.raises(InvalidTask, match="timezone: must be the name of a time zone"):
        handler("k", cron="0 9 * * *", timezone=timezone(timedelta(hours=1)))(lambda: None)


@pytest.mark.integration
def test_check_shows_the_end_and_the_delay(file):
    (file.parent / "scheduled.py").write_text(TASKS + "f.schedule('over', every=9, end='2020-01-01')")
    file.write_text(FILE + "  s: {kind: k, every: 1d, start: 2100-01-01, end: 2100-01-02, spread: 1h}")
    printed = CliRunner().invoke(check, ["-c", str(file)], catch_exceptions=False).stdout
    lines = {line.split()[0]: line for line in printed.splitlines() if line}
    assert lines["over"].endswith(" ended")
    assert lines["s"].endswith("until 2100-01-02T00:00:00+00:00, delayed by 37m 45s")  # printf s | sha256sum
    facts = json.loads(CliRunner().invoke(check, ["-c", str(file), "--json"]).stdout)
    assert facts["schedules"]["s"]["next_times"] == [4_102_444_800]
