"""What a cancellation leaves: a mark for the waiters of a deleted task, or a dead letter that may expire."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from chronosd import TaskFailed, TaskNotFound, TaskRemoved
from chronosd.broker.admin.actions import cancel_task, run_task
from chronosd.broker.keys import Field
from chronosd.broker.tasks import finish
from chronosd.broker.tasks.cancel import mark_cancelled
from chronosd.broker.tasks.output import Head, checksum_with, page_field
from chronosd.broker.tasks.steps import OUTPUT_NOTE
from chronosd.config.schema import JanitorConfig
from chronosd.supervisor.maintenance.counters import Totals
from chronosd.supervisor.maintenance.janitor import Janitor
from chronosd.testing import RecordingClient
from tests.support.waiting import LONG_S, wait_until

OUTPUT = {
    Field.STEPS: b"1",
    page_field(0): b"0 0\x1e7",
    OUTPUT_NOTE: Head(1, 1, checksum_with(b"7", 0)).encode(),
}
FAILED = {Field.ATTEMPTS: b'{"outcome":"error"}'}


def stop_before_retry(bench, task_id="a", fields=OUTPUT, **changes):
    changes = {"retention": 300} | changes
    run = bench.take(task_id, **changes)
    retried = finish.Retried(run.entry, task_id, bench.message(task_id, **changes), 3600, fields)
    bench.run(finish.retry(bench.queue, [retried]))
    return bench.runner.drive(cancel_task(bench.queue, task_id))


def left_after_retention(bench):
    """Lets the janitor pass after every retention has ended, and returns the remaining ids."""
    for member in bench.redis.zrange(bench.queue.expiring, 0, -1):
        bench.redis.zadd(bench.queue.expiring, {member: 0})
    return left(bench)


def left(bench):
    janitor = Janitor([bench.queue], JanitorConfig(), Totals())
    assert not bench.runner.drive(janitor.run_once()).errors
    (found := bench.look()).check()
    return set(found.hashes)


@pytest.mark.parametrize("task_id", ["a", "like a member:m1"])
def test_a_cancelled_task_is_deleted_when_its_retention_ends(bench, task_id):
    assert stop_before_retry(bench, task_id).is_archived
    assert left(bench) == {task_id}
    assert left_after_retention(bench) == set()
    assert not bench.redis.exists(bench.queue.expiring)


def test_output_outlasts_a_short_retention_by_a_minute(bench):
    stop_before_retry(bench, retention=1)
    ((_, ends_at),) = bench.redis.zrange(bench.queue.expiring, 0, -1, withscores=True)
    assert round(ends_at - bench.redis.zscore(bench.queue.archived, "a")) == 60


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param({"retention": 0}, id="no retention"),
        pytest.param({"fields": OUTPUT | {"step:charge": b"7"}}, id="a step"),
        pytest.param({"fields": OUTPUT | {Field.CURSOR: b"7"}}, id="a cursor"),
        pytest.param({"workflow": {"chain_id": "of-go", "chain_index": 1}}, id="a chain of chronos-go"),
    ],
)
def test_some_cancelled_tasks_stay(bench, changes):
    stop_before_retry(bench, **changes)
    assert left_after_retention(bench) == {"a"}


@pytest.mark.parametrize("then", ["waits", "fails", "is replaced"])
def test_the_retention_of_a_cancelled_task_deletes_no_later_run(bench, then):
    stop_before_retry(bench)
    if then == "is replaced":
        bench.add("a", retention=300)
    else:
        bench.runner.drive(run_task(bench.queue, "a"))
    if then != "waits":
        (run,) = bench.fetch()
        bench.run(finish.archive(bench.queue, [finish.Archived(run.entry, "a", bench.stored(), FAILED)]))
    assert left_after_retention(bench) == {"a"}


def test_a_task_that_fails_before_it_learns_of_its_cancellation_is_a_failure(bench, client):
    run = bench.take(retention=300)
    bench.run(mark_cancelled(bench.queue, "a"))
    bench.run(finish.archive(bench.queue, [finish.Archived(run.entry, "a", bench.stored(), FAILED)]))
    assert left_after_retention(bench) == {"a"}
    with pytest.raises(TaskFailed) as raised:
        client.result("a", queue="q")
    assert not raised.value.is_cancelled


def test_many_obsolete_members_do_not_delay_a_deletion(bench):
    stop_before_retry(bench)
    bench.redis.zadd(bench.queue.expiring, {f"1.000000 rerun{number}": 0 for number in range(600)})
    bench.redis.zadd(bench.queue.expiring, {bench.redis.zrange(bench.queue.expiring, -1, -1)[0]: 1})
    assert left(bench) == set()


def test_a_damaged_set_stops_neither_a_cancellation_nor_the_janitor(bench):
    bench.redis.set(bench.queue.expiring, "text")
    assert stop_before_retry(bench).is_archived
    assert left(bench) == {"a"}


def test_a_task_whose_pieces_were_all_withdrawn_is_deleted(bench):
    assert not stop_before_retry(bench, fields=OUTPUT | {OUTPUT_NOTE: Head().encode()}).is_archived


@pytest.fixture(params=["redis", "recording"])
def either(request, client):
    return client if request.param == "redis" else RecordingClient()


def test_waiters_and_readers_of_a_deleted_task_are_told_of_its_cancellation(either):
    either.cancel(task := either.enqueue("job"))
    for read in (lambda: either.result(task.id), lambda: [*either.stream(task.id, kind="job")]):
        with pytest.raises(TaskRemoved, match="was cancelled") as raised:
            read()
        assert raised.value.is_cancelled
    assert [*either.stream(task.id, kind="another").sse()][-1] == "event: end\ndata: null\n\n"


def test_a_live_waiter_and_reader_are_told_of_a_cancellation(client, bench):
    bench.add("a")
    with ThreadPoolExecutor() as threads:
        waits = [
            threads.submit(client.result, "a", queue="q", timeout=LONG_S),
            threads.submit(list, client.stream("a", queue="q", timeout=LONG_S)),
        ]
        key = bench.queue.task("a")
        wait_until(lambda: any(len(one.waiters.get(key, ())) == 2 for one in client.core.notifier._listeners))
        client.cancel("a", queue="q")
        assert [type(wait.exception(LONG_S)) for wait in waits] == [TaskRemoved] * 2
    assert 0 < bench.redis.ttl(bench.queue.cancelled_task("a")) <= 60


def test_a_new_task_with_the_id_of_a_cancelled_task_is_not_cancelled(client, bench):
    bench.add("a")
    client.cancel("a", queue="q")
    bench.done(bench.take("a"))
    with pytest.raises(TaskNotFound, match="`retention`") as raised:
        client.result("a", queue="q")
    assert not isinstance(raised.value, TaskRemoved)


def test_a_reader_whose_task_the_janitor_has_deleted_is_told_of_retention(client, bench):
    stop_before_retry(bench)
    pieces = iter(client.stream("a", queue="q"))
    assert next(pieces) == 7
    left_after_retention(bench)
    for reader in (pieces, iter(client.stream("a", queue="q"))):
        with pytest.raises(TaskNotFound, match="output is deleted after its task's `retention`"):
            next(reader)
