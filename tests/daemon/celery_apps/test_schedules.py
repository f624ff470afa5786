"""What ``schedule ls`` and the console show of schedules of Celery kinds, and of beat's entries."""

import time
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from tests.support.interfaces.schedule_rows import last_task, listed, rows
from tests.support.interfaces.views import page
from tests.support.waiting import wait_until

KINDS = """
app.conf.task_routes = {"shop.routed": {"queue": "other"}, "shop.unserved": {"queue": "nowhere"}}

@app.task
def bad():
    raise OSError("no such table")

@app.task(throws=(OSError,))
def expected():
    raise OSError("closed")

@app.task(bind=True)
def routed(self):
    if not self.request.retries:
        raise self.retry(countdown=0)

@app.task(bind=True)
def parent(self):
    child.apply_async(headers=self.request.headers, countdown=0.2)

@app.task(throws=(OSError,))
def child():
    raise OSError("closed")

@app.task(bind=True)
def later(self):
    raise self.retry(countdown=3600)

@app.task
def unserved(): ...
"""
SHOWN = {"bad": "Dead letter", "expected": "Failed", "routed": "Succeeded", "parent": "Succeeded"}


def test_a_celery_kind_shows_the_outcome_of_celerys_task(program, inspector, redis, ns, redis_url, namespace):
    shown = SHOWN | {"unserved": "Pending", "later": "Waiting"}
    schedules = {name: {"every": "24h", "kind": f"shop.{name}", "queue": "celery"} for name in shown}
    schedules["bad"]["retention"] = "1h"
    one = program(KINDS, schedules=schedules, queues=["celery", "other"]).start()
    wait_until(lambda: len(rows(redis_url, namespace)) == len(shown))
    for name in shown:
        assert one.run_command("schedule", "run", name).returncode == 0
    wait_until(lambda: {name: last_task(redis_url, namespace, name) for name in shown} == shown)
    queue = ns.queue("celery")
    wait_until(lambda: not (redis.zcard(queue.scheduled) or redis.xlen(queue.stream)), what="the child")
    assert last_task(redis_url, namespace, "parent") == "Succeeded"
    assert inspector.queue_stats("celery").archived == 1
    for name, text in {"bad": "Archived, then deleted", "later": "Cancelled"}.items():
        task_id = listed(redis_url, namespace)[name]["last_task"]["id"]
        assert one.run_command("task", "rm", task_id, "--yes").returncode == 0
        wait_until(lambda name=name, text=text: last_task(redis_url, namespace, name) == text)


DEFAULT = """
from datetime import UTC, datetime
from celery.schedules import crontab, schedule

@app.task
def work(password=""): ...

class Counting(schedule):
    def is_due(self, last_run_at):
        note("asked", text=sys._getframe(1).f_code.co_name)
        return False, 3600

app.conf.beat_schedule = {
    "nightly": {"task": "shop.work", "schedule": crontab(0, 3), "args": ["hunter2"]},
    "weekend": {"task": "shop.work", "schedule": crontab([0, 30], "8-9", "sat,sun")},
    "due": {"task": "shop.work", "schedule": 3600, "last_run_at": datetime(2020, 1, 1, tzinfo=UTC)},
    "own": {"task": "shop.work", "schedule": Counting(60)},
}
"""


def local_time(item, zone):
    return f"{datetime.fromtimestamp(item['next_times'][0], ZoneInfo(zone)):%H:%M}"


def test_the_default_schedulers_entries_are_listed(program, redis, ns, redis_url, namespace):
    began = int(time.time())
    one = program(DEFAULT, beat=True, settings={"timezone": "Asia/Tokyo"}).start()
    wait_until(lambda: listed(redis_url, namespace).get("due", {}).get("last_fired"))
    items, cells = listed(redis_url, namespace), rows(redis_url, namespace)
    assert list(items) == list(cells)
    assert (local_time(items["nightly"], "Asia/Tokyo"), items["nightly"]["last_fired"]) == ("03:00", None)
    assert cells["nightly"][:2] == [
        "nightly shop.work, Celery's beat",
        "every day at 03:00 0 3 * * * Asia/Tokyo",
    ]
    assert ("03:00" in cells["nightly"][2], cells["nightly"][4]) == (True, "never")
    assert items["weekend"]["spec"] == "0,30 8-9 * * sat,sun"
    assert items["due"]["last_fired"] >= began
    assert items["due"]["next_times"][0] - items["due"]["last_fired"] == pytest.approx(3600, abs=60)
    assert cells["due"][1] == "every 1h"
    wait_until(lambda: last_task(redis_url, namespace, "due") == "Succeeded")
    assert (items["own"]["spec"], items["own"]["next_times"]) == ("Counting", [])
    assert {entry.note for entry in one.ledger.entries("asked")} == {"is_due"}, "only Celery's entry asks"
    assert "hunter2" not in str(redis.hgetall(ns.beat_entries))
    assert redis.ttl(ns.beat_entries) > 0
    assert "Celery's beat" in one.run_command("schedule", "ls").stdout
    assert one.run_command("schedule", "pause", "nightly").returncode != 0


DJANGO = """
import django
from django.conf import settings

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.sqlite3"}
settings.configure(INSTALLED_APPS=["django_celery_beat"], DATABASES={"default": database}, USE_TZ=True)
django.setup()
"""

CHARGE = """
@app.task
def charge(fails):
    assert not fails
"""


def wait_for_outcomes(url, namespace):
    """Waits until the two entries of one task have different outcomes."""
    expected = {"good": "succeeded", "bad": "archived"}

    def outcomes():
        items = listed(url, namespace)
        return {name: (items[name]["last_task"] or {}).get("end") for name in expected if name in items}

    wait_until(lambda: outcomes() == expected)


@pytest.mark.django_celery_beat
def test_django_celery_beats_entries_are_listed(program, redis, ns, redis_url, namespace):
    one = program(DJANGO + CHARGE, beat=True, settings={"beat_scheduler": "django"})
    one.script("""
        from datetime import UTC, datetime
        from django.core.management import call_command
        from django_celery_beat.models import *

        call_command("migrate", verbosity=0)
        def add(name, **fields):
            PeriodicTask.objects.create(name=name, task="shop.work", args='["hunter2"]', **fields)
        for hour in (1, 9, 17):  # the scheduler holds only the entries of the nearest hours
            rule = CrontabSchedule.objects.create(minute=30, hour=hour, timezone="Asia/Kathmandu")
            add(f"at {hour}", crontab=rule)
        daily, far = IntervalSchedule.objects.create(every=1, period="days"), datetime(2100, 1, 1, tzinfo=UTC)
        add("ran", interval=daily, last_run_at=datetime.now(UTC))
        add("later", interval=daily, start_time=far)
        add("once", clocked=ClockedSchedule.objects.create(clocked_time=far), one_off=True)
        add("disabled", interval=daily, enabled=False)
        for name, args in {"good": "[false]", "bad": "[true]"}.items():
            due = {"interval": daily, "last_run_at": datetime(2020, 1, 1, tzinfo=UTC)}
            PeriodicTask.objects.create(name=name, task="shop.charge", args=args, **due)
    """)
    one.start()
    wait_for_outcomes(redis_url, namespace)
    items = wait_until(lambda: listed(redis_url, namespace))
    assert list(items) == list(rows(redis_url, namespace))
    assert items.keys() - {"celery.backend_cleanup", "good", "bad"} == {
        "at 1",
        "at 9",
        "at 17",
        "ran",
        "later",
        "once",
    }
    assert [local_time(items[f"at {n}"], "Asia/Kathmandu") for n in (1, 9, 17)] == ["01:30", "09:30", "17:30"]
    assert (items["at 9"]["spec"], items["at 9"]["timezone"]) == ("30 9 * * *", "Asia/Kathmandu")
    assert items["ran"]["next_times"][0] - items["ran"]["last_fired"] == pytest.approx(86_400, abs=60)
    for name in ("later", "once"):
        assert items[name]["next_times"] == [pytest.approx(4_102_444_800, abs=60)]
        assert items[name]["last_fired"] is None
    assert "hunter2" not in str(redis.hgetall(ns.beat_entries))


def test_redbeats_entries_are_listed(program, redis_url, namespace):
    settings = {
        "beat_scheduler": "redbeat.RedBeatScheduler",
        "redbeat_redis_url": redis_url,
        "redbeat_key_prefix": f"{namespace}:redbeat:",
    }
    one = program(CHARGE, beat=True, settings=settings)
    one.script("""
        from datetime import UTC, datetime
        from celery.schedules import crontab
        from redbeat import RedBeatSchedulerEntry as Entry

        for name in ("good", "bad", "disabled"):
            options = {"last_run_at": datetime(2020, 1, 1, tzinfo=UTC), "enabled": name != "disabled"}
            Entry(name, "shop.charge", 86400, args=[name == "bad"], app=app, **options).save()
        Entry("nightly", "shop.charge", crontab(30, 3), app=app).save()
    """)
    one.start()
    wait_for_outcomes(redis_url, namespace)
    items = listed(redis_url, namespace)
    assert items.keys() - {"celery.backend_cleanup"} == {"good", "bad", "nightly"}
    assert (items["nightly"]["spec"], local_time(items["nightly"], "UTC")) == ("30 3 * * *", "03:30")


def test_another_scheduler_is_named_as_not_listable(program, redis_url, namespace):
    source = "from celery.beat import Scheduler\nclass Own(Scheduler): ..."
    one = program(source, beat=True, settings={"beat_scheduler": "shop:Own"}).start()
    wait_until(lambda: "scheduler shop:Own cannot be listed" in page(redis_url, namespace, "/schedules"))
    assert "scheduler shop:Own cannot be listed" in one.run_command("schedule", "ls").stderr
