"""The rules of schedules.md as one table, run on a schedule in the file, in code and in Redis.

A row is a scenario and its result. `Differs` marks an intended difference, with its reason.
"""

import sys
from datetime import datetime
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import pytest

from chronosd import ChronosError, DuplicateTask, InvalidTask, log
from chronosd.broker.commands import redis_command
from chronosd.handlers.loading.check import check_imports
from chronosd.inspector.operations import run_schedule
from chronosd.supervisor.maintenance.scheduler import LATE_S
from chronosd.testing import make_task
from tests.support.apps.application import own_application as own_application
from tests.support.queues.schedule_forms import Deployment
from tests.support.waiting import wait_until

HOUR = 3600
HOURLY = {"every": "1h", "misfire": "fire_once"}
"""It fires however slow the machine is."""
DECLARED = "max_retry=2, retention='1m', discard=True, key=lambda n: n, priority=3, expires='5m'"


class Differs(NamedTuple):
    form: str
    result: Any
    reason: str


def raises(error, call, *args, **keys):
    try:
        call(*args, **keys)
    except error:
        return True
    return False


def hours_fired(app, ago, import_s=0, **keys):
    app.define(every="1h", **keys)
    at = app.fire(ago, import_s)
    assert app.info.next_times[0] == at + (ago // HOUR + 1) * HOUR
    return [(occurrence - at) / HOUR for occurrence in app.occurrences]


def tasks_of_two_daemons(app):
    app.define(**HOURLY)
    app.make_due()
    app.runner.drive(app.scheduler.run_once())
    slow = (
        app.stored_schedules.fire(app.namespace.queue("default"))
        if app.form == "redis"
        else app.scheduler.run_once()
    )
    commands = slow.send(app.runner.run_many(next(slow))) if app.form == "redis" else next(slow)
    app.restart()
    app.run()
    first = len(app.tasks)
    app.inspector.purge("default")
    app.runner.run_many(commands)
    return first, len(app.tasks)


def late_occurrences_all_fire(app):
    app.define(every="2s")
    app.fire(ago=LATE_S)
    return len(app.tasks) >= LATE_S // 2


def start_of_id(app):
    app.define(**HOURLY)
    at = app.fire()
    assert (app.occurrences, app.info.last_fired) == ([at], at)
    return app.tasks[0].partition("#")[0]


def local_times(app, shown, **keys):
    app.define(**keys)
    info = app.info
    return info.zone, {shown(datetime.fromtimestamp(at, ZoneInfo(info.zone))) for at in info.next_times}


def scheduled_at(app, is_by_hand=False):
    app.define(every="1h", start="2020-01-01 00:00", timezone="Asia/Tokyo")
    before = int(app.inspector.server_time())
    run_by_hand(app) if is_by_hand else app.fire(ago=before % HOUR)
    stored = app.inspector.find_task(app.tasks[0])
    task = make_task(None, id=stored.message.id, headers=stored.headers)
    expected = before if is_by_hand else before - before % HOUR
    assert expected <= task.scheduled_at.timestamp() <= app.inspector.server_time()
    assert is_by_hand or task.scheduled_at.timestamp() % HOUR == 0
    return str(task.scheduled_at.tzinfo), task.headers


def counts_from_first_sight(app):
    before = int(app.inspector.server_time())
    app.define(**HOURLY)
    return before <= app.info.next_times[0] - HOUR <= app.inspector.server_time() and not app.tasks


def refuses(app, text, django_zone=None, **keys):
    settings = SimpleNamespace(configured=django_zone is not None, TIME_ZONE=django_zone)
    with pytest.MonkeyPatch.context() as patch:  # real settings can be configured only once in a process
        patch.setitem(sys.modules, "django.conf", SimpleNamespace(settings=settings))
        patch.setattr("chronosd.framework.of_project", lambda: None)
        try:
            app.define(**keys)
        except ChronosError as error:
            return text in str(error)
        return check_imports(app.config).warnings


def options(app, redeclared=None, **keys):
    app.declares = DECLARED
    app.define(**HOURLY, **keys)
    if redeclared is not None:
        app.declares = redeclared
        app.reload()
    at = app.fire(ago=30)
    message = app.inspector.find_task(app.tasks[0]).message
    task = app.namespace.queue("default").task(message.id)
    key, priority, expires_at = app.runner.run(redis_command("HMGET", task, "key", "priority", "expires_at"))
    expires_s = expires_at and int(expires_at) // 1000 - at
    return message.max_retry, message.retention, message.no_archive, key, priority, expires_s


def queue_of_tasks(app):
    app.declares = "queue='other'"
    if is_rejected(app, **HOURLY):
        return "rejected"
    app.fire()
    return app.inspector.find_task(app.tasks[0]).message.queue


def argument_after_new_default(app):
    app.define(**HOURLY)
    app.parameters = "n: int = 2"
    app.reload()
    app.fire()
    return (
        app.registry.handlers["job"]
        .validate(app.inspector.find_task(app.tasks[0]).message.payload)
        .get("n", 2)
    )


def tasks_and_warnings_of_overlap(app, declares):
    app.declares = declares
    app.define(**HOURLY)
    app.fire(ago=600)
    if lock := app.inspector.find_task(app.tasks[0]).message.unique_key:
        app.runner.run(redis_command("DEL", lock))  # as if it had expired
    with log.forwarded_to_logging():
        app.fire()
    return len(app.tasks), sum(
        record.levelname == "WARNING" and "skip" in record.getMessage() for record in app.log.records
    )


def shares_its_lock(app):
    app.declares, app.parameters = "unique='1h'", "z: float, a: int = 1"
    app.define(**HOURLY, args={"z": 10})
    app.fire()
    by_hand = raises(DuplicateTask, run_schedule, app.inspector, app.config, "s")
    return by_hand, raises(DuplicateTask, app.client.enqueue, app.job.bind(10))


def keeps_its_times(app, change, tasks=0):
    app.define(**HOURLY)
    at = app.fire(ago=-HOUR // 2)
    change(app)
    app.run()
    assert len(app.tasks) == tasks
    return app.info.next_times[0] == at


def edit(*names, **keys):
    return lambda app: app.define(*names, **HOURLY | keys)


def add_parameter(app):
    app.parameters += ", new: int = 0"
    app.reload()


def move_between_file_and_code(app):
    app.form = {"file": "code", "code": "file"}.get(app.form, app.form)
    app.define(**HOURLY)


def paused_during(change):
    def scenario(app):
        assert [app.client.pause_schedule("s") for _ in range(2)] == [True, False]
        change(app)
        assert [app.client.resume_schedule("s") for _ in range(2)] == [True, False]

    return scenario


def run_by_hand(app):
    run_schedule(app.inspector, app.config, "s")


def tasks_and_next_hour_after_pause(app, meanwhile):
    app.define(**HOURLY)
    at = app.make_due(ago=HOUR + 600)
    paused_during(meanwhile)(app)
    app.run()
    return len(app.tasks), (app.info.next_times[0] - at) / HOUR


def stays_paused(app, change):
    app.define(**HOURLY)
    app.client.pause_schedule("s")
    change(app)
    app.fire()
    assert bool(app.tasks) != app.info.is_paused
    return app.info.is_paused


def remove_and_add(app):
    app.deploy({})
    app.fire()
    assert (app.inspector.list_schedules().schedules, app.tasks) == ((), [])
    app.define(**HOURLY)


def survives_data_loss(app):
    app.define(**HOURLY)
    app.runner.run(redis_command("DEL", *app.runner.run(redis_command("KEYS", f"{app.namespace.prefix}:*"))))
    app.reload()
    return bool(app.inspector.list_schedules().schedules)


def fires_for_unserved_queue(app):
    app.define(**HOURLY, queue="unserved")
    app.fire()
    return app.info.last_fired is not None


def has_leader(app):
    app.define(**HOURLY)
    return bool(app.info.leader)


def can_be_unscheduled(app):
    app.define(**HOURLY)
    return not raises(InvalidTask, app.client.unschedule, "s")


def is_rejected(app, *names, **keys):
    return raises(ChronosError, app.define, *names, **keys)


def tasks_of_slow_backlog(app):
    app.deploy({f"s{n}": {"every": "1h", "misfire": "skip", "args": {"n": n}} for n in range(70)})

    def begin():  # tries again if the machine was too slow even for the first batch
        at = app.make_due(ago=LATE_S)  # the last second in which it is only late
        app.runner.drive(app.scheduler.run_once())
        app.scheduler._held_until -= HOUR  # as if it had started long ago
        app.step()
        return app.tasks and at

    at = wait_until(begin)
    assert len(app.tasks) < 70
    app.scheduler._behind_since -= LATE_S / 2  # a slow reply shifts its estimate of the server's clock
    wait_until(lambda: app.inspector.server_time() > at + LATE_S + 1.1)
    if app.form == "redis":
        app.restart()  # not even another daemon may skip the rest
    app.reload()
    return len(app.tasks)


KEEPS = Differs("redis", True, "keeps its pause, and also its next occurrence unless you change the times")
FIXED = "Arguments, options and headers are fixed when it is stored"
AS_DECLARED = (2, 60, True, b"1", b"3", 300)
MOSCOW = {"text": "not in Django's TIME_ZONE", "django_zone": "Europe/Moscow"}
RULES = {
    # occurrences
    "one task, whichever daemon is first": (tasks_of_two_daemons, (1, 0)),
    "task id": (start_of_id, "job:@every 1h0m0s", Differs("redis", "s", "`digest:42#stored:1772434800`")),
    "scheduled_at": (scheduled_at, ("Asia/Tokyo", {})),
    "scheduled_at of a manual run": (partial(scheduled_at, is_by_hand=True), ("Asia/Tokyo", {})),
    "leader": (has_leader, True, Differs("redis", False, "It has no leader")),
    "unserved queue": (
        fires_for_unserved_queue,
        True,
        Differs("redis", False, "Only daemons that serve its queue fire it"),
    ),
    "skip": (partial(hours_fired, ago=2 * HOUR + 60, misfire="skip"), []),
    "fire_once by default": (partial(hours_fired, ago=2 * HOUR + 60), [2]),
    "due during the import": (partial(hours_fired, ago=HOUR + 60, import_s=2 * HOUR, misfire="skip"), [0, 1]),
    "due before the import": (partial(hours_fired, ago=HOUR + 60, import_s=600, misfire="skip"), [1]),
    "several due during a restart": (
        late_occurrences_all_fire,
        False,
        Differs("redis", True, "only a stored schedule enqueues each"),
    ),
    "reload during a slow backlog": (tasks_of_slow_backlog, 70),
    # times
    "every": (counts_from_first_sight, True),
    "default zone": (partial(local_times, shown=lambda at: at.hour, cron="0 9 * * *"), ("UTC", {9})),
    "zone": (
        partial(local_times, shown=lambda at: at.hour, cron="@daily", timezone="asia/tokyo"),
        ("Asia/Tokyo", {0}),
    ),
    "first Tuesday": (
        partial(local_times, shown=lambda at: (at.isoweekday(), at.day <= 7), cron="0 9 * * tue#1"),
        ("UTC", {(2, True)}),
    ),
    "last day": (partial(local_times, shown=lambda at: at.day, cron="0 9 L apr *"), ("UTC", {30})),
    "both day fields": (partial(refuses, text='write "0 9 * * tue#1"', cron="0 9 1-7 * tue"), True),
    "daylight saving": (partial(refuses, text="daylight", cron="30 2 * * *", timezone="Europe/Berlin"), []),
    "long step": (partial(refuses, text="every: 90min", cron="*/90 * * * *"), True),
    "Django's zone": (partial(refuses, **MOSCOW, cron="30 9 * * *"), True),
    "Django's zone and a stated zone": (partial(refuses, **MOSCOW, cron="30 9 * * *", timezone="UTC"), []),
    "fraction of a second": (partial(is_rejected, every="1.5s"), True),
    "cron and every": (partial(is_rejected, every="1h", cron="@daily"), True),
    "interval with a zone": (partial(is_rejected, every="1h", timezone="UTC"), True),
    "twins": (
        lambda app: is_rejected(app, "a", "b", every="1h"),
        True,
        Differs("redis", False, "Only its name identifies it"),
    ),
    # options
    "declared options": (options, AS_DECLARED),
    "overrides": (partial(options, key="k", priority=1, expires="9m"), (2, 60, True, b"k", b"1", 540)),
    "overrides that turn off": (
        partial(options, key=False, priority=0, expires=False),
        (2, 60, True, None, None, None),
    ),
    "override of max_retry": (
        partial(is_rejected, every="1h", max_retry=0),
        False,
        Differs("code", True, "`function.schedule` overrides only `key`, `priority`, `cost` and `expires`"),
    ),
    "new declaration": (
        partial(options, redeclared="max_retry=7"),
        (7, 0, False, None, None, None),
        Differs("redis", AS_DECLARED, FIXED),
    ),
    "new default": (argument_after_new_default, 2),
    "declared queue": (
        queue_of_tasks,
        "other",
        Differs(
            "file", "rejected", "A schedule in the file must have a `queue` if its function declares one"
        ),
    ),
    "debounce": (partial(tasks_and_warnings_of_overlap, declares="debounce='1h'"), (2, 0)),
    "unique": (partial(tasks_and_warnings_of_overlap, declares="unique='1h'"), (1, 1)),
    "unique lock": (shares_its_lock, (True, True)),
    # changes
    "schedule run": (partial(keeps_its_times, change=run_by_hand, tasks=1), True),
    "restart": (partial(keeps_its_times, change=Deployment.restart), True),
    "new options": (partial(keeps_its_times, change=edit(priority=1, misfire="skip")), True),
    "new optional parameter": (partial(keeps_its_times, change=add_parameter), True),
    "move": (partial(keeps_its_times, change=move_between_file_and_code), True),
    "new times": (partial(keeps_its_times, change=edit(every="2h")), False),
    "new arguments": (partial(keeps_its_times, change=edit(args={"n": 2})), False, KEEPS),
    "new queue": (partial(keeps_its_times, change=edit(queue="other")), False, KEEPS),
    "new name": (
        partial(keeps_its_times, change=edit("t")),
        True,
        Differs("redis", False, "Only its name identifies it"),
    ),
    "removal": (partial(keeps_its_times, change=remove_and_add), False),
    "unschedule": (
        can_be_unscheduled,
        False,
        Differs("redis", True, "a name that the file or the code uses"),
    ),
    "data loss": (survives_data_loss, True, Differs("redis", False, "It is lost with Redis's data")),
    # pauses
    "short pause": (partial(keeps_its_times, change=paused_during(Deployment.run)), True),
    "long pause": (partial(tasks_and_next_hour_after_pause, meanwhile=Deployment.run), (0, 2)),
    "long pause without a daemon": (
        partial(tasks_and_next_hour_after_pause, meanwhile=lambda app: None),
        (0, 2),
    ),
    "new options in a pause": (partial(keeps_its_times, change=paused_during(edit(priority=1))), True),
    "new queue in a pause": (
        partial(keeps_its_times, change=paused_during(edit(queue="other"))),
        False,
        KEEPS,
    ),
    "schedule run in a pause": (partial(keeps_its_times, change=paused_during(run_by_hand), tasks=1), True),
    "pause and edit": (partial(stays_paused, change=edit(every="30m", queue="other", args={"n": 2})), True),
    "pause and new name": (partial(stays_paused, change=edit("t")), False),
    "pause and removal": (
        partial(stays_paused, change=remove_and_add),
        True,
        Differs("redis", False, "`unschedule` also ends its pause"),
    ),
}


@pytest.fixture(params=["file", "code", "redis"])
def app(request, tmp_path, own_application, client, inspector, caplog):
    deployment = Deployment(request.param, tmp_path, client, inspector)
    deployment.log = caplog
    return deployment


@pytest.mark.parametrize("rule", RULES)
def test_the_rule_holds(app, rule, monkeypatch):
    monkeypatch.setattr(log, "_is_configured", False)  # by an earlier test in this process
    scenario, result, *differences = RULES[rule]
    expected = next((differs.result for differs in differences if differs.form == app.form), result)
    assert scenario(app) == expected
