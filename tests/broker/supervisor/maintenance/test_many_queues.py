"""Work in one queue does not cost more because there are many queues. Commands are counted, not timed."""

import time

import pytest

from chronosd import Client
from chronosd.broker.tasks.consume import create_group
from chronosd.broker.tasks.decide import Policy
from chronosd.broker.tasks.recover import Takeover
from chronosd.config.schema import JanitorConfig
from chronosd.inspector.doctor.consistency import ConsistencyCheck
from chronosd.inspector.doctor.finding import Expected
from chronosd.inspector.doctor.queues import PauseLog, check_service
from chronosd.supervisor.maintenance.availability import Availability
from chronosd.supervisor.maintenance.counters import Totals
from chronosd.supervisor.maintenance.forwarder import Forwarder
from chronosd.supervisor.maintenance.grace_period import GracePeriod
from chronosd.supervisor.maintenance.janitor import Janitor
from chronosd.supervisor.maintenance.recoverer import Recoverer, Rounds
from tests.support.waiting import LONG_S

QUEUES = 200


@pytest.fixture
def queues(bench):
    found = [bench.queue, *(bench.namespace.queue(f"q{i}") for i in range(1, QUEUES))]
    bench.runner.run_many([create_group(queue) for queue in found])
    return found


@pytest.fixture
def fill(bench, bench_url):
    with Client(bench_url, namespace=bench.namespace.prefix, timeout=LONG_S) as client:
        yield lambda queues, each, **options: client.enqueue_many(
            ("k", {}, {"queue": queue.name, **options}) for queue in queues for _ in range(each)
        )


def drive(bench, steps, sent):
    """Runs a procedure, and appends its commands to ``sent``."""
    try:
        commands = next(steps)
        while True:
            sent += commands
            commands = steps.send(bench.runner.run_many(commands))
    except StopIteration as end:
        return end.value


def work_off(bench, work):
    """Runs passes until the work pauses; returns the number of commands."""
    sent = []
    while drive(bench, work.run_once(), sent).next_in_s == 0:
        assert len(sent) < 20_000
    return len(sent)


def make_due(bench, queues):
    for queue in queues:
        bench.redis.zunionstore(queue.scheduled, {queue.scheduled: 0})


@pytest.mark.parametrize(("busy", "each", "more"), [(1, 2000, 4), (QUEUES, 20, QUEUES)])
def test_the_forwarder_returns_only_to_sets_with_due_tasks(bench, queues, fill, busy, each, more):
    fill(queues[:busy], each, delay="1h")
    make_due(bench, queues[:busy])
    assert work_off(bench, Forwarder(queues, 3600)) == 2 * QUEUES + more
    assert {bench.redis.xlen(queue.stream) for queue in queues[:busy]} == {each}


def test_a_backlog_neither_delays_the_poll_nor_hides_its_errors(bench, queues, fill):
    fill(queues[:1], 2000, delay="1h")
    fill(queues[1:2], 1, delay="1h")
    make_due(bench, queues[:1])
    bench.redis.set(queues[2].retry, "no set")
    now = 0.0
    forwarder = Forwarder(queues, 0.1, lambda: now)
    assert [list(bench.runner.drive(forwarder.run_once()).errors) for _ in range(2)] == [["q2"]] * 2
    make_due(bench, queues[1:2])
    now += 0.1
    assert bench.runner.drive(forwarder.run_once()).next_in_s == 0
    assert bench.redis.xlen(queues[1].stream) == 1


def test_the_recoverer_returns_only_to_queues_with_more_entries(bench, queues, fill):
    fill(queues[:1], 3500)
    bench.redis.xreadgroup("chronos", "alive", {bench.queue.stream: ">"})
    recoverer = Recoverer(
        Rounds(queues, interval_s=3600),
        Takeover("r", min_idle_s=3600, policy=Policy(3, lambda kind, retried: 0)),
        grace=GracePeriod(0),
        availability=Availability(),
        own_entries=dict,
        totals=Totals(),
    )
    assert QUEUES < work_off(bench, recoverer) < QUEUES + 10


def test_the_janitor_deletes_in_batches_if_all_queues_have_expired_tasks(bench, queues):
    for queue in queues:
        bench.redis.zadd(queue.completed, {str(i): time.time() - 60 for i in range(20)})
    assert work_off(bench, Janitor(queues, JanitorConfig(), Totals(), clock=lambda: 0.0)) == 3 * QUEUES
    assert bench.redis.exists(*(queue.completed for queue in queues)) == 0


def test_a_deep_examination_reads_the_tasks_of_a_queue_together(bench, queues, fill):
    fill(queues, 15)
    census, sent = ConsistencyCheck(bench.namespace, [queue.name for queue in queues]), []
    drive(bench, census.walk(), sent)
    assert census.tasks == 15 * QUEUES
    assert sum(1 for command in sent if command.script) == QUEUES


def test_the_log_of_actions_is_read_once_for_all_paused_queues(bench, queues, fill):
    fill(queues[:3], 1)
    pauses, sent = PauseLog(), []
    for queue in queues[:3]:
        bench.redis.sadd(bench.namespace.paused, queue.name)
        assert [one.code for one in drive(bench, check_service(queue, Expected(), pauses), sent)] == [
            "paused"
        ]
    assert sum(bench.namespace.actions in command.words for command in sent) == 1
