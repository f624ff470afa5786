"""Schedules that programs store, pause and delete, on one server and on a cluster."""

import asyncio
import logging
import math
import random
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import count, islice
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from chronosd import AsyncClient, Client, Inspector, InvalidTask, Kind, PayloadTooLarge, UnknownSchedule
from chronosd.broker import server
from chronosd.broker.admin.kinds import PublishedKind
from chronosd.broker.admin.stale_schedules import Deployed, find_defects
from chronosd.broker.admin.stored_schedules import (
    PAGE,
    UNREADABLE,
    Stored,
    change_stored,
    fire_stored,
    read_stored,
)
from chronosd.broker.commands import BATCH, Attempt, Command, Procedure, redis_command
from chronosd.broker.tasks.maintenance import forward
from chronosd.broker.tasks.schedule import fire, lease_schedules
from chronosd.inspector.inspector import ScheduleInfo
from chronosd.inspector.operations import list_tasks, run_schedule
from chronosd.supervisor.maintenance.scheduler import Scheduler
from chronosd.supervisor.maintenance.stored_schedules import StoredSchedules
from chronosd.task import State
from chronosd.testing import RecordingClient
from tests.support.queues.schedules import make
from tests.support.waiting import LONG_S, wait_until

HOUR = 3600


@pytest.fixture(params=["server", "cluster"])
def client_url(request: pytest.FixtureRequest) -> str:
    return str(request.getfixturevalue(request.param).url)


class Stage:
    """Does what a daemon does, and lets time pass for schedules."""

    def __init__(self, client: Client, inspector: Inspector) -> None:
        self.inspector = inspector
        self.runner, self.namespace = client.core.dispatcher.runner, client.core.namespace
        self.queue = self.namespace.queue("default")
        self.job = StoredSchedules()

    def run(self, command: Command[Any]) -> Any:
        return self.runner.run(command)

    def make_due(self, *names: str, ago: int = 0) -> int:
        at = int(self.run(server.time())) - ago
        self.run(
            redis_command("ZADD", self.queue.due, "XX", *(word for name in names for word in (at, name)))
        )
        return at

    def fire(self) -> float | None:
        while (wait_s := self.runner.drive(self.job.fire(self.queue))) == 0:
            pass
        return wait_s

    def round_trips(self, procedure: Procedure[Any], *, is_resent: bool = False) -> Iterator[bool]:
        """Drives a procedure, and yields after each round trip. ``is_resent`` sends each of them twice."""
        replies: Any = None
        with suppress(StopIteration):
            while True:
                step = procedure.send(replies)
                for _ in range(1 + is_resent):
                    replies = self.runner.run_many(step.commands if isinstance(step, Attempt) else step)
                yield True

    def queues_of(self, name: str) -> list[str]:
        return [info.queue for info in self.inspector.list_schedules().schedules if info.name == name]

    def pending(self, queue: str = "default") -> list[str]:
        return [task.id for task in list_tasks(self.inspector, queue, State.PENDING)]

    def info(self, name: str) -> ScheduleInfo:
        (found,) = [info for info in self.inspector.list_schedules().schedules if info.name == name]
        return found

    def keys(self) -> int:
        queue = self.queue
        return int(self.run(redis_command("EXISTS", queue.timetable, queue.due, queue.listed, queue.fired)))

    def codes(self) -> list[str]:
        return [found.code for found in self.inspector.examine().findings if "schedule" in found.problem]


@pytest.fixture
def stage(client: Client, inspector: Inspector) -> Stage:
    return Stage(client, inspector)


@pytest.fixture(params=["real", "recording"])
def any_client(request: pytest.FixtureRequest, redis_url: str, namespace: str) -> Iterator[Client]:
    with (
        Client(redis_url, namespace=namespace, timeout=LONG_S)
        if request.param == "real"
        else RecordingClient() as made
    ):
        yield made


def test_an_occurrence_enqueues_a_task_with_the_options_of_the_call(client: Client, stage: Stage) -> None:
    kind = Kind("digest", dict, max_retry=2, key=lambda args: args["user"], debounce="5s")
    client.schedule("digest:42", kind, {"user": 42}, every="1h", expires="5m", priority=3, headers={"a": "b"})
    assert stage.fire() == 0.5
    assert stage.pending() == []
    at = stage.make_due("digest:42", ago=2)
    stage.fire()
    assert stage.pending() == [f"digest:42#stored:{at}"]
    task = stage.inspector.find_task(f"digest:42#stored:{at}")
    assert task.message is not None
    assert (task.message.kind, task.message.payload, task.message.max_retry) == ("digest", b'{"user":42}', 2)
    fields = stage.run(
        redis_command("HMGET", stage.queue.task(task.id), "key", "priority", "expires_at", "headers")
    )
    assert fields == [b"42", b"3", b"%d000" % (at + 300), b'{"a":"b"}']
    info = stage.info("digest:42")
    assert (info.last_fired, info.next_times[:2], info.is_stored) == (at, (at + HOUR, at + 2 * HOUR), True)


def test_cron_follows_its_time_zone(client: Client, stage: Stage) -> None:
    client.schedule("s", "k", cron="0 8 * * mon", timezone=ZoneInfo("Asia/Tokyo"))
    times = [datetime.fromtimestamp(at, UTC) for at in stage.info("s").next_times]
    assert [(at.strftime("%a"), at.hour) for at in times] == [("Sun", 23)] * 5


def test_an_interval_with_a_start_returns_to_its_times(client: Client, stage: Stage) -> None:
    start = datetime.now(ZoneInfo("Asia/Kolkata")).replace(microsecond=1) + timedelta(hours=5)
    first = math.ceil(start.timestamp())

    def listed() -> tuple[str, tuple[int, ...]]:
        (info,) = stage.inspector.list_schedules().schedules
        return info.zone, info.next_times[:2]

    assert client.schedule("s", "job", every="3d", start=start)
    assert not client.schedule("s", "job", every="3d", start=start.isoformat(), timezone="Asia/Kolkata")
    assert listed() == ("Asia/Kolkata", (first, first + 72 * HOUR))
    client.pause_schedule("s")
    client.resume_schedule("s")
    assert listed() == ("Asia/Kolkata", (first, first + 72 * HOUR))

    client.schedule("s", "job", every="3d", start=start - timedelta(days=30, hours=6), misfire="fire_once")
    stage.run(redis_command("ZADD", stage.queue.due, first - 150 * HOUR, "s"))  # no daemon ran for six days
    stage.fire()
    assert listed() == ("Asia/Kolkata", (first + 66 * HOUR, first + 138 * HOUR))
    fired = [task.id for task in stage.inspector.list_tasks("default", "pending").tasks]
    assert fired == [f"s#stored:{first - 6 * HOUR}"]


@pytest.mark.parametrize("change", ["fire", "replace", "pause", "delete"])
def test_a_schedule_that_changed_since_it_was_read_does_not_fire(
    client: Client, stage: Stage, change: str
) -> None:
    client.schedule("s", "k", every="1h")
    at = stage.make_due("s")
    (read,) = stage.run(read_stored(stage.queue)).schedules
    {
        "fire": stage.fire,
        "replace": lambda: client.schedule("s", "other", every="1h"),
        "pause": lambda: client.pause_schedule("s"),
        "delete": lambda: client.unschedule("s"),
    }[change]()
    stage.inspector.purge("default")
    assert stage.run(fire_stored(read, at, at + HOUR)) == ["changed", ""]
    assert stage.pending() == []


@pytest.mark.parametrize(
    ("every", "misfire", "ago", "fired"),
    [(HOUR, "skip", 100, []), (HOUR, "fire_once", 2 * HOUR + 100, [2 * HOUR]), (HOUR, "skip", HOUR, [HOUR])],
)
def test_missed_occurrences_follow_misfire(
    client: Client, stage: Stage, every: int, misfire: Any, ago: int, fired: list[int]
) -> None:
    client.schedule("s", "k", every=every, misfire=misfire)
    at = stage.make_due("s", ago=ago)
    stage.fire()
    assert stage.pending() == [f"s#stored:{at + after}" for after in fired]
    assert stage.info("s").next_times[0] == at + (ago // every + 1) * every


def test_the_tail_of_a_backlog_is_not_missed(client: Client, stage: Stage) -> None:
    names = [f"s{i:03}" for i in range(2 * PAGE + 5)]  # the second page must not restart the clock
    for name in names:
        client.schedule(name, "k", every="1h")
    stage.make_due(*names)
    stage.runner.drive(stage.job.fire(stage.queue))
    stage.make_due(*names[PAGE:], ago=60)  # as if the first page had taken a minute
    stage.run(redis_command("DECRBY", stage.queue.behind, 60))
    stage.job = StoredSchedules()  # another daemon
    stage.fire()
    assert not stage.run(redis_command("EXISTS", stage.queue.behind))
    assert [task_id.partition("#")[0] for task_id in stage.pending()] == names


def test_unique_skips_until_the_previous_task_has_ended(client: Client, stage: Stage) -> None:
    client.schedule("s", "k", {"b": 1, "a": 2}, every="1h", unique="1h")
    holder = client.enqueue("k", {"a": 2, "b": 1}, unique="1h")
    stage.make_due("s", ago=3)
    stage.fire()
    assert stage.pending() == [holder.id]
    client.cancel(holder)
    at = stage.make_due("s", ago=2)
    stage.fire()
    message = stage.inspector.find_task(f"s#stored:{at}").message
    assert message is not None
    assert stage.run(redis_command("DEL", message.unique_key)) == 1  # as if it had expired
    stage.make_due("s", ago=1)
    stage.fire()
    assert stage.pending() == [f"s#stored:{at}"]


def test_replacing_keeps_the_next_time_unless_the_times_change(client: Client, stage: Stage) -> None:
    client.schedule("s", "k", every="1h")
    at = stage.make_due("s", ago=-100)
    assert client.schedule("s", "k", {"new": 1}, every=timedelta(hours=1))
    assert client.schedule("s", "k", every="1h", queue="other")
    assert (stage.info("s").queue, stage.info("s").next_times[0], stage.keys()) == ("other", at, 0)
    assert client.schedule("s", "k", every="2h", queue="other")
    assert stage.info("s").next_times[0] > at + HOUR


def test_a_pause_outlasts_replacing_and_resuming_enqueues_nothing(client: Client, stage: Stage) -> None:
    client.schedule("s", "k", every="1h", queue="other", misfire="fire_once")
    client.pause_schedule("s")
    for every in ("2h", "3h"):
        client.schedule("s", "k", every=every, misfire="fire_once")
        assert (stage.info("s").is_paused, stage.info("s").next_times, stage.fire()) == (True, (), None)
    assert stage.run(forward(stage.queue, State.RETRY)).due_jobs == ()
    client.resume_schedule("s")
    found = stage.run(forward(stage.queue, State.RETRY))
    assert (found.due_jobs, found.is_indexed) == (("due",), False)
    assert (stage.fire(), stage.pending(), stage.info("s").is_paused) == (0.5, [], False)


def test_concurrent_moves_leave_one_copy_and_never_none(client: Client, stage: Stage) -> None:
    rng = random.Random(1)
    client.schedule("s", "k", every="1h")
    for _ in range(15):
        moves = [
            stage.round_trips(client.core.timetable.store("s", "k", {}, {"every": "1h", "queue": queue}))
            for queue in ("a", "b", "default")
        ]
        while moves:
            if not next(move := rng.choice(moves), False):
                moves.remove(move)
            keys = [stage.namespace.queue(queue).timetable for queue in ("a", "b", "default")]
            assert any(stage.run(redis_command("HEXISTS", key, "s")) for key in keys)
        assert len(stage.queues_of("s")) == 1


@pytest.mark.parametrize("event", ["fire", "pause"])
def test_a_move_keeps_what_happens_between_any_of_its_requests(
    client: Client, stage: Stage, event: str
) -> None:
    other = stage.namespace.queue("other")
    for requests in count():
        name = f"s{requests}"
        client.schedule(name, "k", every="1h", misfire="fire_once")
        at = stage.make_due(name)
        options = {"every": "1h", "misfire": "fire_once", "queue": "other"}
        move = stage.round_trips(client.core.timetable.store(name, "k", {}, options))
        if len(list(islice(move, requests))) < requests:
            break
        if event == "pause":
            assert client.pause_schedule(name)
        for rest in (move, ()):
            for queue in (stage.queue, other):
                stage.runner.drive(stage.job.fire(queue))
            list(rest)
        ids = [id_ for id_ in stage.pending() + stage.pending("other") if id_.startswith(f"{name}#")]
        assert ids == ([] if event == "pause" else [f"{name}#stored:{at}"])
        assert (stage.info(name).queue, stage.info(name).is_paused) == ("other", event == "pause")


def test_an_interrupted_move_is_reported_until_the_schedule_is_stored_again(
    client: Client, stage: Stage
) -> None:
    client.schedule("s", "k", every="1h")
    move = stage.round_trips(client.core.timetable.store("s", "k", {}, {"every": "1h", "queue": "other"}))
    while len(stage.queues_of("s")) == 1:
        next(move)
    assert "schedule-twice" in stage.codes()
    assert client.schedule("s", "k", every="1h", queue="other")
    assert stage.queues_of("s") == ["other"]
    assert "schedule-twice" not in stage.codes()


def test_requests_that_are_sent_again_take_effect_once(client: Client, stage: Stage) -> None:
    timetable, results = client.core.timetable, []

    def noted(procedure: Procedure[list[str]]) -> Procedure[None]:
        results.append((yield from procedure))

    for procedure in (
        timetable.store("s", "k", {}, {"every": "1h", "queue": "other"}),
        timetable.store("s", "k", {}, {"every": "1h"}),
        timetable.set_paused("s", True),
        timetable.set_paused("s", False),
        timetable.delete("s"),
    ):
        list(stage.round_trips(noted(procedure), is_resent=True))
    assert (results, stage.queues_of("s")) == ([["other"], *[["default"]] * 4], [])


def test_firing_registers_a_queue_whose_name_was_lost(client: Client, stage: Stage) -> None:
    client.schedule("s", "k", every="1h")
    stage.run(redis_command("DEL", stage.namespace.queues))
    stage.make_due("s")
    stage.fire()
    assert client.unschedule("s")


def test_the_pause_of_a_declared_schedule_outlasts_a_change_of_its_queue(
    client: Client, stage: Stage
) -> None:
    daemon = Scheduler(stage.namespace, "a", "file", [])

    def fire_in(queue: str, at: int) -> str:
        daemon.tune([schedule := make("@every 24h", queue=queue)])
        for _ in range(2):
            stage.runner.drive(daemon.run_once())
        keys = stage.namespace.schedule(schedule.id, queue)
        stage.run(redis_command("DEL", keys.last, keys.last_ms))
        return str(stage.run(fire(stage.namespace, schedule, at, 5)).word)

    assert fire_in("a", 10) == "fired"
    assert client.pause_schedule("tick")
    assert fire_in("b", 11) == "paused"
    assert client.resume_schedule("tick")
    assert [fire_in("b", 12), fire_in("a", 13)] == ["fired", "fired"]


def test_uneven_times_get_one_warning(any_client: Client, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING, "chronosd.client"):
        for name, step in (("a", 5), ("b", 7), ("c", 7)):
            any_client.schedule(name, "k", cron=f"*/{step} * * * *")
    (warning,) = [message for message in caplog.messages if "uneven" in message]
    assert warning.startswith("schedule b: cron: */7 ")


@pytest.mark.parametrize(("spec", "misfire"), [("0 10 1-7 * 1", "fire_once"), ("0 */48 * * *", "skip")])
def test_a_schedule_keeps_firing_as_it_was_stored(client: Client, stage: Stage, spec, misfire) -> None:
    client.schedule("s", "k", cron="@yearly", misfire=misfire)
    stored = stage.run(redis_command("HGET", stage.queue.timetable, "s"))
    stage.run(redis_command("HSET", stage.queue.timetable, "s", stored.replace(b"@yearly", spec.encode())))
    assert client.pause_schedule("s")
    assert client.resume_schedule("s")
    stage.job = StoredSchedules(on_missed=(missed := []).append)
    stage.make_due("s", ago=30 * 86_400)
    stage.fire()
    assert (stage.info("s").spec, stage.info("s").misfire) == (spec, misfire)
    assert missed == ["s"] * (misfire == "skip")
    assert stage.pending() or missed


def test_deleting_leaves_no_key(client: Client, stage: Stage) -> None:
    client.schedule("s", "k", every="1h")
    stage.make_due("s")
    stage.fire()
    assert stage.keys() == 4
    client.unschedule("s")
    assert (stage.keys(), len(stage.pending())) == (0, 1)


def test_a_paused_schedule_of_a_daemon_skips_occurrences_also_with_new_times(
    client: Client, stage: Stage
) -> None:
    loaded, changed = make(queue="default"), make("@every 2s", queue="default")
    client.cancel(client.enqueue("k"))  # registers the queue
    stage.run(lease_schedules(stage.namespace, "a", [(loaded, 5)], by="file", refresh=True))
    assert [client.pause_schedule("tick"), client.pause_schedule("tick")] == [True, False]
    assert (stage.info("tick").is_paused, stage.info("tick").next_times) == (True, ())
    for schedule in (loaded, changed):
        assert stage.run(fire(stage.namespace, schedule, 10, 5)).word == "paused"
    assert [client.resume_schedule("tick"), client.resume_schedule("tick")] == [True, False]
    assert stage.run(fire(stage.namespace, loaded, 11, 5)).word == "old", "it was due during the pause"
    at = stage.info("tick").next_times[0]
    wait_until(lambda: stage.run(fire(stage.namespace, loaded, at, 5)).word == "fired")
    assert stage.pending() == [loaded.task_id(at)]
    with pytest.raises(InvalidTask, match="declares a schedule with this name"):
        client.schedule("tick", "k", every="1h")
    with pytest.raises(InvalidTask, match="declares a schedule with this name"):
        client.unschedule("tick")
    with pytest.raises(UnknownSchedule, match="did you mean 'tick'"):
        client.pause_schedule("tock")


def test_pages_list_the_schedules_of_all_queues_by_name(client: Client, inspector: Inspector) -> None:
    names = [f"{prefix} {i:02}" for prefix in ("a", "é") for i in range(40)]
    for i, name in enumerate(names):
        client.schedule(name, "k", every="1h", queue="rare" if i % 10 == 0 else "default")
    first = inspector.list_schedules(limit=75)
    rest = inspector.list_schedules(start=first.next, limit=5)
    assert [[info.name for info in page.schedules] for page in (first, rest)] == [names[:75], names[75:]]
    assert rest.next == ""
    assert [info.name for info in inspector.list_schedules(start="b", limit=1).schedules] == ["é 00"]
    assert inspector.schedules() == ()


@pytest.mark.parametrize("definition", ["\xff", "[]", '{"spec":"@every 1h0m0s"}'])
def test_an_unreadable_schedule_stops_no_other_until_it_is_stored_again(
    client: Client, stage: Stage, definition: str
) -> None:
    for name in ("bad", "good"):
        client.schedule(name, "k", every="1h")
    stage.run(redis_command("HSET", stage.queue.timetable, "bad", definition))
    at = stage.make_due("bad", "good")
    stage.fire()
    assert stage.pending() == [f"good#stored:{at}"]
    assert (stage.info("bad").kind, stage.info("bad").is_paused) == ("", False)
    assert "schedule-unreadable" in stage.codes()
    for use in (client.resume_schedule, stage.inspector.stored_schedule):
        with pytest.raises(InvalidTask, match="cannot be read; store it again"):
            use("bad")
    client.schedule("bad", "k", every="1h")
    assert stage.info("bad").next_times[0] >= at + HOUR
    assert "schedule-unreadable" not in stage.codes()


def test_a_schedule_that_one_daemon_cannot_read_is_fired_by_another(client: Client, stage: Stage) -> None:
    damaged = [f"bad{i}" for i in range(PAGE + 1)]
    stage.run(
        redis_command("HSET", stage.queue.timetable, *(word for name in damaged for word in (name, "[]")))
    )
    stage.run(redis_command("ZADD", stage.queue.due, *(word for name in damaged for word in (0, name))))
    client.schedule("s", "k", cron="0 9 * * tue#1", timezone="Asia/Tokyo", misfire="fire_once")
    times = stage.info("s").next_times
    stage.run(redis_command("HSET", stage.queue.fired, "s", times[0] - 100 * 24 * HOUR))

    def set_aside() -> None:
        (read,) = stage.run(read_stored(stage.queue, ["s"])).schedules
        stage.run(fire_stored(read, None, UNREADABLE))

    set_aside()
    (stale,) = stage.run(read_stored(stage.queue, ["s"])).schedules
    for _ in range(3):
        stage.fire()
    at = stage.info("s").last_fired
    assert at in (times[0] - days * 24 * HOUR for days in (28, 35))
    assert (stage.pending(), stage.info("s").next_times) == ([f"s#stored:{at}"], times)
    stage.inspector.purge("default")
    set_aside()
    assert stage.run(fire_stored(stale, at, times[0])) == ["changed", ""]


@pytest.mark.parametrize("by_earlier_release", [False, True])
def test_storing_a_paused_interval_again_changes_nothing(
    client: Client, stage: Stage, by_earlier_release: bool
) -> None:
    client.schedule("s", "k", every="1h")
    at = stage.make_due("s", ago=-600)
    assert (
        stage.run(redis_command("ZREM", stage.queue.due, "s"))
        if by_earlier_release
        else client.pause_schedule("s")
    )
    assert not client.schedule("s", "k", every="1h")
    assert client.resume_schedule("s")
    assert (stage.info("s").next_times[0] >= at - 600 + HOUR) == by_earlier_release
    assert not client.schedule("s", "k", every="1h")


def test_doctor_finds_schedules_that_do_not_fire(client: Client, stage: Stage) -> None:
    client.schedule("s", "k", every="1h")
    assert stage.codes() == ["schedule-unserved"]
    stage.run(server.announce(stage.namespace, "host-1", 30, ["default"], limits={"default": None}))
    assert "schedule-unserved" not in stage.codes()
    stage.make_due("s", ago=100)
    assert "schedule-overdue" in stage.codes()
    stage.fire()
    assert "schedule-overdue" not in stage.codes()
    loaded = replace(make(queue="default"), name="s")
    stage.run(lease_schedules(stage.namespace, "a", [(loaded, None)], by="file", refresh=True))
    assert "schedule-twice" in stage.codes()


def test_the_search_for_stale_schedules_reads_every_batch_until_its_deadline(
    client: Client, stage: Stage
) -> None:
    schedule = replace(make(queue="default", payload=b'{"old":1}'), defaults="old")
    absent = [Stored(stage.queue, b"s%d" % i) for i in range(BATCH + 1)]
    stage.runner.run_many(
        [change_stored(new, new.defined(replace(schedule, name=new.name), 1)) for new in absent]
    )

    def search(kind: str, until: float) -> tuple[list[int], bool]:
        defect_of = Deployed(["default"], {kind: PublishedKind(accepted=())}).defect
        found, is_complete = stage.runner.drive(find_defects(stage.queue, defect_of, until))
        return [affected.count for affected in found], is_complete

    assert (search("other", math.inf), search("other", 0)) == (([BATCH + 1], True), ([BATCH], False))
    assert search(schedule.kind, math.inf) == ([], True), "a worker drops a default that it does not know"


def test_an_unserved_queue_gets_one_warning(
    client: Client, stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    stage.run(server.announce(stage.namespace, "host-1", 30, ["mail"]))
    with caplog.at_level(logging.WARNING, "chronosd.client"):
        for name, queue in (("a", "mail"), ("b", "mial"), ("c", "mial")):
            client.schedule(name, Kind("k"), every="1h", queue=queue)
    assert caplog.messages == [
        "schedule b does not fire until a daemon serves its queue \"mial\" (did you mean 'mail'?)"
    ]


def test_the_inspector_logs_each_change(inspector: Inspector) -> None:
    for _ in range(2):
        inspector.schedule("s", "k", every="1h", queue="q")
        inspector.pause_schedule("s")
    _, task_id = run_schedule(inspector, None, "s")
    inspector.resume_schedule("s")
    inspector.unschedule("s")
    logged = [(action.action, action.queue, action.detail or action.task) for action in inspector.actions()]
    verbs = ["rm", "resume", "run", "pause", "store"]
    assert logged == [(f"schedule {verb}", "q", task_id if verb == "run" else "s") for verb in verbs]


def test_the_async_client_has_the_same_calls(client_url: str, namespace: str, stage: Stage) -> None:
    async def change() -> None:
        async with AsyncClient(client_url, namespace=namespace, timeout=LONG_S) as client:
            assert await client.schedule("s", "k", cron="@daily")
            assert await client.pause_schedule("s")
            assert stage.info("s").is_paused
            assert await client.resume_schedule("s")
            assert not stage.info("s").is_paused
            assert await client.unschedule("s")

    asyncio.run(change())
    assert stage.keys() == 0


def test_each_call_returns_whether_it_changed_anything(any_client: Client) -> None:
    assert [any_client.schedule("s", "k", every="1h") for _ in range(2)] == [True, False]
    for change in (any_client.pause_schedule, any_client.resume_schedule, any_client.unschedule):
        assert [change("s"), change("s")] == [True, False]
    with pytest.raises(UnknownSchedule):
        any_client.resume_schedule("s")


def test_a_recording_client_shows_its_schedules() -> None:
    client = RecordingClient()
    client.schedule("s", "k", {"a": 1}, cron="@daily", queue="q")
    client.pause_schedule("s")
    recorded = client.schedules["s"]
    assert (recorded.kind, recorded.queue, recorded.args) == ("k", "q", {"a": 1})
    assert (recorded.options["cron"], client.paused_schedules, client.enqueued) == ("@daily", {"s"}, [])


@pytest.mark.parametrize("cls", [Client, RecordingClient])
def test_a_client_knows_the_schedules_of_its_file_before_a_daemon_has_them(
    cls: type[Client], redis_url: str, namespace: str, tmp_path: Path
) -> None:
    path = tmp_path / "chronos.yaml"
    path.write_text(
        f"{{redis: '{redis_url}', namespace: {namespace}, handlers: {{k: 'os:getpid'}},"
        " queues: [default], schedules: {nightly: {kind: k, every: 1h}}}"
    )
    with cls.from_config(path) as client:
        assert client.pause_schedule("nightly")
        with pytest.raises(InvalidTask, match="declares a schedule with this name"):
            client.schedule("nightly", "k", every="1h")


def test_a_wrong_call_is_rejected_with_the_reason(any_client: Client) -> None:
    wrong: list[tuple[dict[str, Any], str]] = [
        ({"every": None}, "requires either cron or every"),
        ({"cron": "@daily"}, "requires either cron or every"),
        ({"every": "0.5s"}, "every: "),
        ({"every": None, "cron": "61 * * * *"}, "the minute must be 0 to 59"),
        ({"every": None, "cron": "@daily", "timezone": "Mars/Base"}, "timezone: "),
        ({"timezone": "UTC"}, "an interval has no time zone"),
        ({"misfire": "all"}, "misfire: "),
        ({"time_zone": "UTC"}, "did you mean 'timezone'"),
        ({"delay": 0}, "delay: not supported in a schedule"),
        ({"task_id": "x"}, "task_id: not supported in a schedule"),
        ({"debounce": "5s"}, "debounce: not supported in a schedule"),
        ({"expires": datetime.now(UTC)}, "expires: must be a positive duration"),
        ({"queue": "a b"}, "queue: "),
    ]
    for options, message in wrong:
        with pytest.raises(InvalidTask, match=f"^schedule s: .*{message}"):
            any_client.schedule("s", "k", **{"every": "1h", **options})
    for name in ("", 42, "a\nb", "x" * 201):
        with pytest.raises(InvalidTask, match="name"):
            any_client.schedule(name, "k", every="1h")  # type: ignore[arg-type] # 42 is wrong on purpose
    with pytest.raises(PayloadTooLarge, match="the limit is 65536"):
        any_client.schedule("s", "k", {"text": "x" * 65536}, every="1h")
    assert not any_client.unschedule("s")


def test_no_daemon_reads_an_ended_schedule_again(client: Client, stage: Stage) -> None:
    end = datetime.fromtimestamp(stage.run(server.time()) + HOUR / 2, UTC)
    client.schedule("s", "k", every="1h", end=end)
    stage.make_due("s")
    stage.fire()
    assert (len(stage.pending()), stage.info("s").has_ended) == (1, True)
    assert stage.run(read_stored(stage.queue)).earliest > datetime(3000, 1, 1, tzinfo=UTC).timestamp()
    assert client.unschedule("s")
    assert stage.keys() == 0


def test_an_ended_schedule_needs_no_handler(client: Client, stage: Stage) -> None:
    client.schedule("ended", "removed", every="1h", end="2020-01-01")
    client.schedule("live", "removed", every="1h", end="2100-01-01")
    defect_of = Deployed(["default"], {"k": PublishedKind()}).defect
    found, _ = stage.runner.drive(find_defects(stage.queue, defect_of, math.inf))
    assert [(affected.name, affected.count) for affected in found] == [("live", 1)]


def test_an_end_that_has_passed_gets_a_warning(any_client: Client, caplog: pytest.LogCaptureFixture) -> None:
    any_client.schedule("live", "k", every="1h", end="2100-01-01")
    any_client.schedule("s", "k", every="1h", end="2020-01-01")
    warnings = [message for message in caplog.messages if ": end: " in message]
    assert warnings == ["schedule s: end: has passed, so the schedule does not fire"]
