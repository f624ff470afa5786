"""`janitor.max_completed` deletes the tasks that completed first, although their set is sorted by expiry."""

import random
import time

import pytest

from chronosd.broker.message import encode
from chronosd.broker.tasks import finish, maintenance
from chronosd.config.schema import Config, JanitorConfig
from chronosd.inspector.doctor.finding import Expected
from chronosd.inspector.doctor.queues import check_queue
from chronosd.supervisor.maintenance.counters import Totals
from chronosd.supervisor.maintenance.janitor import Janitor
from chronosd.task import State

HOUR, DAY = 3600, 86_400
LONG = b'"%s"' % (b"x" * 5000)


def completed(bench, retentions, **changes):
    """Stores tasks with only chronos-go's fields, ten to a second. Returns their ids, the oldest first."""
    ids = [f"t{number:05}" for number in range(len(retentions))]
    first_at = int(time.time()) - len(ids) // 10 - 10
    with bench.redis.pipeline(transaction=False) as pipe:
        for number, (task_id, retention) in enumerate(zip(ids, retentions, strict=True)):
            message = encode(bench.message(task_id, retention=retention, **changes), State.COMPLETED)
            pipe.hset(bench.queue.task(task_id), mapping={"msg": message, "state": int(State.COMPLETED)})
            pipe.zadd(bench.queue.completed, {task_id: first_at + number // 10 + retention})
        pipe.execute()
    return ids


def kept(bench, limit):
    """The ids that remain when the janitor has ended its sweep."""
    janitor = Janitor([bench.queue], JanitorConfig(max_completed=limit), Totals())
    while bench.runner.drive(janitor.run_once()).next_in_s == 0:
        pass
    ids = {task_id.decode() for task_id in bench.redis.zrange(bench.queue.completed, 0, -1)}
    assert len(ids) == limit == bench.redis.exists(*map(bench.queue.task, ids))
    return ids


@pytest.mark.parametrize(
    ("retentions", "limit"),
    [
        pytest.param([DAY] * 10_000 + [HOUR] * 600, 10_000, id="new ones expire first"),
        pytest.param([HOUR] * 1_000 + [DAY] * 600, 1_000, id="old ones expire first"),
        pytest.param([HOUR + 100] * 1_000 + [HOUR] * 1_000, 1_000, id="old and new ones expire together"),
        pytest.param([DAY, HOUR, 7 * DAY] * 700, 100, id="far above the limit"),
        pytest.param(random.Random(1).sample(range(HOUR, DAY), 2_000), 1_000, id="each has its own"),
    ],
)
def test_the_newest_results_stay_whatever_their_retention(bench, retentions, limit):
    ids = completed(bench, retentions)
    assert kept(bench, limit) >= set(ids[-limit // 5 :])


@pytest.mark.parametrize("limit", [1, 17, 700, 1_499])
def test_with_one_retention_exactly_the_oldest_are_deleted(bench, limit):
    ids = completed(bench, [HOUR] * 1_500)
    assert kept(bench, limit) == set(ids[-limit:])


@pytest.mark.parametrize("result", [b"1", LONG], ids=["short", "long"])
def test_a_task_that_was_enqueued_long_ago_is_as_new_as_its_result(bench, result):
    completed(bench, [DAY] * 5)
    run = bench.take("new")
    bench.redis.hset(bench.queue.task("new"), "enqueued_at", 1)
    message = bench.message("new", retention=HOUR, result=result)
    bench.run(finish.retain(bench.queue, [finish.Retained(run.entry, message)]))
    assert kept(bench, 1) == {"new"}


def test_long_messages_of_earlier_releases_go_by_their_enqueueing(bench):
    ids = completed(bench, [DAY, HOUR], result=LONG)
    for number, task_id in enumerate(ids):
        bench.redis.hset(bench.queue.task(task_id), "enqueued_at", 1_700_000_000_000 + number)
    assert kept(bench, 1) == {ids[1]}


def test_damaged_tasks_go_first(bench):
    sound, *others = completed(bench, [HOUR] * 5)
    missing, foreign, garbled, endless = map(bench.queue.task, others)
    bench.redis.delete(missing)
    bench.redis.set(foreign, "x")
    bench.redis.hset(garbled, mapping={"msg": '"retention":x', "enqueued_at": "nan"})
    bench.redis.hset(endless, "msg", '"retention":' + "9" * 400)
    assert kept(bench, 1) == {sound}


def test_the_work_of_a_call_does_not_grow_with_the_set(bench):
    def commands():
        return bench.redis.info("stats")["total_commands_processed"]

    completed(bench, [DAY, HOUR] * 2_500)
    before = commands()
    assert bench.run(maintenance.trim(bench.queue, State.COMPLETED, 0, 10, limit=100)).over == 100
    assert commands() - before < 1_000


@pytest.mark.parametrize(
    ("limit", "queue", "is_reached"), [(3, "q", True), (4, "q", False), (0, "q", False), (3, "other", False)]
)
def test_doctor_names_the_limit_when_unexpired_tasks_reach_it(bench, limit, queue, is_reached):
    completed(bench, [1, HOUR, HOUR, HOUR])
    config = Config(queues={queue: {}}, handlers={"k": {"import": "app:k"}}, janitor={"max_completed": limit})
    findings = bench.runner.drive(check_queue(bench.queue, Expected.of(config)))
    assert [(finding.code, finding.is_error) for finding in findings] == [
        ("max-completed", False)
    ] * is_reached
    assert all("`janitor.max_completed` (3)" in finding.problem for finding in findings)
