"""Two daemons with two versions of one schedule enqueue one task for one instant."""

import json
import time
from contextlib import suppress
from dataclasses import replace

import pytest

from chronosd.broker.commands import redis_command
from chronosd.broker.tasks.schedule import fire, lease_schedules
from chronosd.inspector.operations import list_tasks
from chronosd.supervisor.maintenance.scheduler import Scheduler
from chronosd.task import State
from tests.support.queues.schedules import make

DAY = 86_400
QUEUES = ("a", "b")
EDITS = {
    "arguments": lambda spec: {"payload": b'{"n":2}'},
    "queue": lambda spec: {"queue": "b"},
    "zone": lambda spec: {"spec": f"CRON_TZ=UTC {spec}"},
}


@pytest.fixture(params=["server", "cluster"])
def client_url(request):
    return str(request.getfixturevalue(request.param).url)


class Site:
    """Daemons with a daily schedule, whose last occurrence was an hour ago."""

    def __init__(self, client, inspector):
        self.inspector, self.runner = inspector, client.core.dispatcher.runner
        self.namespace = client.core.namespace
        self.at = int(inspector.server_time()) // 60 * 60 - 3600
        self.spec = f"{self.at // 60 % 60} {self.at // 3600 % 24} * * *"
        self.ahead_s = 0.0

    def schedule(self, spec=None, queue="a", **fields):
        return make(spec or self.spec, queue=queue, **{"misfire": "fire_once", **fields})

    def register(self, schedule, last_seen_ago=0):
        """Registers a schedule whose daemon has not yet fired the last occurrence."""
        known = [(schedule, self.at - 1)]
        self.runner.run(lease_schedules(self.namespace, "gone", known, by="elsewhere", refresh=True))
        self.runner.run(redis_command("DEL", self.namespace.schedule(schedule.id, schedule.queue).lease))
        self.age(schedule, last_seen_ago)

    def age(self, schedule, seconds):
        """Moves the times in a schedule's listing back."""
        registry = self.namespace.schedules(schedule.queue)
        entry = json.loads(self.runner.run(redis_command("HGET", registry, schedule.id)))
        entry |= {name: entry[name] - seconds for name in entry.keys() & {"last_seen", "lacked_at"}}
        self.runner.run(redis_command("HSET", registry, schedule.id, json.dumps(entry)))

    def daemon(self, *schedules, **keys):
        name, keys = f"host{time.monotonic_ns()}", {"queues": QUEUES, **keys}
        one = Scheduler(
            self.namespace, name, name, schedules, lambda: time.monotonic() + self.ahead_s, **keys
        )
        return self.run(one)

    def run(self, scheduler):
        for _ in range(3):
            assert not self.runner.drive(scheduler.run_once()).errors
        return scheduler

    def fire_blindly(self, schedule):
        """Fires as a daemon does that knows of no other version, such as one of 1.3.0."""
        return self.runner.run(fire(self.namespace, schedule, self.at, self.at - 1)).word

    def is_registered(self, schedule):
        return self.runner.run(
            redis_command("HEXISTS", self.namespace.schedules(schedule.queue), schedule.id)
        )

    @property
    def tasks(self):
        return [task.id for queue in QUEUES for task in list_tasks(self.inspector, queue, State.PENDING)]


@pytest.fixture
def site(client, inspector):
    return Site(client, inspector)


@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("is_new_first", [False, True])
def test_two_versions_fire_one_task(site, edit, is_new_first):
    versions = [site.schedule(), site.schedule(**EDITS[edit](site.spec))]
    for version in versions:
        site.register(version)
    for version in versions[:: -1 if is_new_first else 1]:
        site.daemon(version)
    assert site.tasks == [versions[is_new_first].task_id(site.at)]
    assert [info.last_fired for info in site.inspector.schedules()].count(site.at) == 1


def test_a_daemon_that_does_not_know_the_new_version_is_held_back_too(site):
    old, new = site.schedule(), site.schedule(payload=b"[]")
    for version in (old, new):
        site.register(version)
    site.daemon(new)
    assert (site.fire_blindly(old), site.tasks) == ("taken", [new.task_id(site.at)])


@pytest.mark.parametrize("edit", EDITS)
def test_a_rollback_hours_later_does_not_repeat_the_occurrence(site, edit):
    old, new = site.schedule(), site.schedule(**EDITS[edit](site.spec))
    for version in (old, new):
        site.register(version)
    assert site.fire_blindly(new) == "fired"
    site.runner.run(
        redis_command("DEL", site.namespace.queue(new.queue).occurrence_mark(new.task_id(site.at)))
    )
    site.daemon(old)
    assert site.tasks == [new.task_id(site.at)]


def test_another_kind_and_the_queue_of_another_host_are_no_versions(site):
    first = site.schedule()
    others = [replace(first, kind="other"), site.schedule(queue="b")]
    for schedule in (first, *others):
        site.register(schedule)
    for schedule in (first, *others):
        site.daemon(schedule, queues=[schedule.queue])
    assert len(site.tasks) == 3


@pytest.mark.parametrize("has_fired", [False, True])
def test_a_reload_with_an_edit_neither_loses_nor_repeats_the_occurrence_that_is_due(site, has_fired):
    old, new = site.schedule(), site.schedule(queue="b")
    site.register(old)
    scheduler = Scheduler(site.namespace, "host", "host", [old], queues=QUEUES)
    site.runner.drive(scheduler.run_once())  # it has read its schedule's state, and would fire next
    if has_fired:
        assert site.fire_blindly(old) == "fired"
    scheduler.tune([new], QUEUES)
    site.run(scheduler)
    assert site.tasks == [(old if has_fired else new).task_id(site.at)]


@pytest.mark.parametrize("edit", EDITS)
def test_a_restart_with_an_edit_makes_up_for_the_occurrence_that_it_has_missed(site, edit):
    site.register(site.schedule())
    new = site.schedule(**EDITS[edit](site.spec))
    site.daemon(new)
    assert site.tasks == [new.task_id(site.at)]


def test_a_start_with_an_edit_after_a_long_outage_fires_one_task(site):
    site.register(site.schedule("* * * * *"))
    scheduler = Scheduler(site.namespace, "host", "host", [site.schedule("@every 10m")], queues=QUEUES)
    scheduler.hold()
    site.run(scheduler).release()
    site.run(scheduler)
    assert len(site.tasks) == 1


def test_an_edit_of_the_times_fires_no_time_that_has_passed(site):
    scheduler = site.daemon(site.schedule("@yearly"))
    scheduler.tune([site.schedule()], QUEUES)
    site.run(scheduler)
    assert site.tasks == []


@pytest.mark.parametrize("has_own", [False, True])
def test_a_schedule_that_no_daemon_has_had_for_a_day_returns_without_firing(site, has_own):
    removed, down, interval = (
        site.schedule(name="a"),
        site.schedule(name="b", payload=b"1"),
        make("@every 7d", queue="a"),
    )
    for schedule, ago in ((removed, DAY + 60), (down, DAY - 7200), (interval, 29 * DAY)):
        site.register(schedule, last_seen_ago=ago)
    running = site.daemon(*[site.schedule("@yearly", name="own", queue="b")] * has_own)
    assert site.is_registered(removed), "after an outage of all hosts, its daemon may start a little later"
    site.ahead_s = 3601
    site.run(running)
    assert [site.is_registered(schedule) for schedule in (removed, down, interval)] == [0, 1, 1]
    site.daemon(removed, down)
    assert site.tasks == [down.task_id(site.at)]


@pytest.mark.parametrize(("misfire", "reported"), [("skip", ["tick"]), ("fire_once", [])])
def test_only_a_skipped_occurrence_is_reported(site, misfire, reported):
    site.register(schedule := site.schedule(misfire=misfire))
    site.daemon(schedule, on_missed=(missed := []).append)
    assert (missed, len(site.tasks)) == (reported, 1 - len(reported))


@pytest.mark.parametrize("edit", [{}, {"payload": b"[]"}])
def test_a_schedule_begins_anew_if_a_short_lived_daemon_has_lacked_it_for_days(site, edit):
    site.register(schedule := site.schedule())
    site.daemon()
    site.age(schedule, 20 * DAY)
    site.daemon(site.schedule(**edit))
    assert site.tasks == []


@pytest.mark.parametrize("other_starts_first", [False, True])
def test_a_long_outage_of_all_hosts_is_made_up_for(site, other_starts_first):
    site.register(schedule := site.schedule(), last_seen_ago=20 * DAY)
    if other_starts_first:
        site.daemon()
    site.daemon(schedule)
    assert site.tasks == [schedule.task_id(site.at)]


def test_a_daemon_that_has_the_schedule_removes_the_note_that_another_has_lacked_it(site):
    site.register(schedule := site.schedule())
    site.daemon()
    site.register(schedule, last_seen_ago=20 * DAY)
    site.daemon(schedule)
    assert site.tasks == [schedule.task_id(site.at)]


def test_an_edit_keeps_the_occurrence_that_is_due_however_late_redis_answers(site):
    site.register(site.schedule())
    new = site.schedule(payload=b"[]")
    scheduler = Scheduler(site.namespace, "host", "host", [new], queues=QUEUES)

    def with_late_replies(operation):
        replies = None
        with suppress(StopIteration):
            while True:
                replies = yield operation.send(replies)
                if b"%d" % (site.at - 1) in replies:  # the old version's mark
                    time.sleep(1.6)

    site.runner.drive(with_late_replies(scheduler.run_once()))
    site.run(scheduler)
    assert site.tasks == [new.task_id(site.at)]
