"""A schedule's ``end``, ``spread`` and ``cost``, on a schedule in the file, in code and in Redis."""

import sys
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from chronosd import ChronosError, DuplicateTask, State, log
from chronosd.broker.commands import redis_command
from chronosd.config.pitfalls import pitfalls
from chronosd.handlers.loading.check import check_imports
from chronosd.inspector.last_tasks import last_tasks
from chronosd.inspector.operations import list_tasks, run_schedule
from chronosd.testing import make_task
from tests.support.apps.application import own_application as own_application
from tests.support.queues.schedule_forms import Deployment

HOUR = 3600
DELAY_MS = {"1h": 2_265_481, "10h": 9_465_481}
"""``printf s | sha256sum``, modulo each spread."""


@pytest.fixture(params=["file", "code", "redis"])
def app(request, tmp_path, own_application, client, inspector):
    return Deployment(request.param, tmp_path, client, inspector)


@pytest.fixture
def logged(caplog, monkeypatch):
    """Returns the warnings that were logged so far."""
    monkeypatch.setattr(log, "_is_configured", False)  # by an earlier test in this process
    with log.forwarded_to_logging():
        yield lambda: " ".join(one.getMessage() for one in caplog.records if one.levelname == "WARNING")


def from_now(app, seconds):
    return datetime.fromtimestamp(int(app.inspector.server_time()) + seconds, UTC).isoformat()


def delayed(app):
    """The due time in milliseconds of each scheduled task, by its id."""
    ids = [task.id for task in list_tasks(app.inspector, "default", State.SCHEDULED)]
    scheduled = app.namespace.queue("default").scheduled
    return {id_: round(1000 * float(app.runner.run(redis_command("ZSCORE", scheduled, id_)))) for id_ in ids}


def field(app, task_id, name):
    value = app.runner.run(redis_command("HGET", app.namespace.queue("default").task(task_id), name))
    return value and int(value)


def test_an_outage_that_outlasts_the_end_fires_the_last_occurrence_before_it(app):
    app.define(every="1h", end=from_now(app, -2 * HOUR - 1800))
    at = app.fire(ago=5 * HOUR)
    assert app.occurrences == [at + 2 * HOUR]
    assert (app.info.has_ended, app.info.next_times, app.info.last_fired) == (True, (), at + 2 * HOUR)


def test_an_occurrence_that_was_missed_before_the_end_is_reported(app, logged):
    app.define(every="1h", end=from_now(app, -1800), misfire="skip")
    app.fire(ago=2 * HOUR)
    assert (app.tasks, "missed" in logged()) == ([], True)


@pytest.mark.parametrize("misfire", ["skip", "fire_once"])
@pytest.mark.parametrize("ago", [0, 2 * HOUR + 600])
def test_an_ended_schedule_neither_fires_nor_misses(app, logged, misfire, ago):
    app.define(every="1h", end="2020-01-01", misfire=misfire)
    app.fire(ago)
    assert (app.tasks, app.info.last_fired, app.info.has_ended, app.info.problem) == ([], None, True, "")
    assert "missed" not in logged()
    assert not [finding for finding in app.inspector.examine().findings if "schedule" in finding.code]


@pytest.mark.parametrize(("end", "count"), [("2100-01-03", 2), ("2100-01-03 00:00:01", 3)])
def test_the_end_is_exclusive_and_a_date_is_its_midnight_in_the_zone(app, end, count):
    app.define(every="1d", start="2100-01-01", end=end, timezone="Asia/Tokyo")
    first = 4_102_412_400  # date -d "2100-01-01 00:00 +0900" +%s
    assert app.info.next_times == (first, first + 24 * HOUR, first + 48 * HOUR)[:count]
    assert not app.info.has_ended


def test_an_interval_without_a_start_takes_a_zone_for_its_end(app):
    app.define(every="1d", end="2100-01-01", timezone="Asia/Tokyo")
    assert app.info.end_at == 4_102_412_400


@pytest.mark.parametrize("end", ["2100-01-01", "2099-01-01"])
def test_an_end_that_is_not_after_the_start_is_rejected(app, end):
    with pytest.raises(ChronosError, match="ends at or before its start"):
        app.define(every="1d", start="2100-01-01", end=end)


def test_an_end_without_a_zone_is_rejected_if_django_has_another(app, monkeypatch):
    settings = SimpleNamespace(configured=True, TIME_ZONE="Europe/Moscow")
    monkeypatch.setitem(sys.modules, "django.conf", SimpleNamespace(settings=settings))
    monkeypatch.setattr("chronosd.framework.of_project", lambda: None)
    app.define(every="1h", end="2100-01-01T00:00+03:00")
    app.define(every="1h", end="2100-01-01", timezone="UTC")
    with pytest.raises(ChronosError, match="would end in UTC, not in Django's TIME_ZONE"):
        app.define(every="1h", end="2100-01-01")


def test_an_edit_of_end_and_spread_applies_and_keeps_the_state(app):
    app.define(every="1h")
    at = app.fire(ago=600)
    app.define(every="1h", end="2100-01-01", spread="1h")
    assert (app.info.last_fired, app.info.next_times[0]) == (at, at + HOUR)
    assert (app.info.end_at, app.info.delay_s) == (4_102_444_800, DELAY_MS["1h"] / 1000)
    app.define(every="1h", end=from_now(app, 600))
    assert (app.info.last_fired, app.info.has_ended, app.info.delay_s) == (at, True, 0)


@pytest.mark.parametrize("is_paused", [False, True])
def test_a_later_end_makes_up_for_nothing_and_keeps_the_interval_and_the_pause(app, is_paused):
    app.define(every="1h", end="2020-01-01")
    at = app.fire(ago=2 * HOUR + 600)
    if is_paused:
        app.client.pause_schedule("s")
        assert app.info.has_ended
    app.define(every="1h", end="2100-01-01")
    assert app.client.resume_schedule("s") == is_paused
    app.restart()
    app.run()
    assert (app.tasks, app.info.has_ended, app.info.next_times[0]) == ([], False, at + 3 * HOUR)


@pytest.mark.parametrize("spread", DELAY_MS)
def test_a_spread_delays_the_task_and_its_expiry_but_not_the_occurrence(app, spread):
    app.define(every="1h", spread=spread, expires="1m")
    at = app.fire()
    task_id, due_ms = f"{app.info.id}:{at}", at * 1000 + DELAY_MS[spread]
    assert (app.tasks, delayed(app)) == ([], {task_id: due_ms})
    assert field(app, task_id, "expires_at") == due_ms + 60_000
    assert make_task(None, id=task_id).scheduled_at.timestamp() == at
    assert (app.info.last_fired, app.info.next_times[0]) == (at, at + HOUR)
    assert last_tasks(app.inspector, [app.info])[0].end == "scheduled"


def test_a_late_task_whose_delay_has_passed_is_pending(app):
    app.define(every="1h", spread="1h")
    at = app.fire(ago=3000)
    assert (app.occurrences, delayed(app)) == ([at], {})


@pytest.mark.parametrize(
    ("times", "most"),
    [
        ({"every": "1h", "spread": "61m"}, "1h"),
        ({"every": "1h", "spread": "1h"}, None),
        ({"cron": "0 9,11 * * *", "spread": "3h"}, "2h"),
        ({"cron": "@daily", "timezone": "Europe/Berlin", "spread": "1d"}, None),
    ],
)
def test_a_spread_beyond_the_interval_gets_a_warning(app, logged, times, most):
    app.define(**times)
    said = " ".join([logged(), *pitfalls(app.config), *check_imports(app.config).warnings])
    assert f"use a spread of at most {most}" in said if most else "spread" not in said


def test_a_delayed_task_is_unfinished_for_unique(app):
    app.declares = "unique='1m'"
    app.define(every="1h", spread="1h")
    at = app.fire(ago=60)
    app.fire()
    assert list(delayed(app)) == [f"{app.info.id}:{at}"]
    with pytest.raises(DuplicateTask):
        run_schedule(app.inspector, app.config, "s")


def test_a_manual_run_has_no_delay_and_no_end(app):
    app.define(every="1h", spread="1h", end="2020-01-01")
    _, task_id = run_schedule(app.inspector, app.config, "s")
    assert app.tasks == [task_id]


def test_a_pause_or_removal_stops_occurrences_but_not_a_delayed_task(app):
    app.define(every="1h", spread="1h")
    app.fire(ago=60)
    before = delayed(app)
    app.client.pause_schedule("s")
    app.fire()
    app.deploy({})
    assert (len(before), delayed(app)) == (1, before)


@pytest.mark.parametrize(
    ("declares", "keys", "cost"),
    [
        ("cost=7", {}, 7),
        ("cost=lambda n: n * 2.5", {"args": {"n": 3}}, 8),
        ("cost=lambda n: 1 / 0", {"cost": 2.1}, 3),
        ("cost=7", {"cost": 0}, None),
        ("cost=lambda n: None", {}, None),
    ],
)
def test_a_task_has_the_cost_of_its_schedule_or_else_of_its_kind(app, declares, keys, cost):
    app.declares = declares
    app.define(every="1h", **keys)
    app.fire()
    run_schedule(app.inspector, app.config, "s")
    assert [field(app, task_id, "cost") for task_id in app.tasks] == [cost, cost]


@pytest.mark.parametrize(
    ("result", "said"), [("1 / 0", "raised ZeroDivisionError"), ("-1", "must be a number")]
)
def test_a_cost_that_cannot_be_computed_is_rejected(app, result, said):
    app.declares = f"cost=lambda n: {result}"
    with pytest.raises(ChronosError, match=f"schedule s: .*cost.*{said}"):
        app.define(every="1h")
