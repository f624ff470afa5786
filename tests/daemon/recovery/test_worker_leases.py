"""Who has lost a task to somebody else changes nothing about it, and starts nothing it may have lost."""

import time

import pytest

from chronosd.broker.keys import GROUP
from chronosd.broker.tasks import consume, finish
from chronosd.ipc.board import Cell, RowState
from chronosd.task import State
from tests.support.daemons.worker import MakeWorker, WorkerProcess
from tests.support.waiting import wait_until

GONE = "task is not in redis: another worker has ended it, or redis has lost it"

GAP_S = 1.2
"""A worker whose loop stood still for so long verifies its leases."""

HANDLERS = """
blocked = []

def _is_over() -> bool:
    return os.path.exists(ledger.path.parent / "over")

async def awaits(task: Task[dict[str, Any]]) -> None:
    ledger.write("start", task.id, task.attempt)
    try:
        await asyncio.sleep(task.args.get("s", 0))
        while "s" not in task.args and not _is_over():
            await asyncio.sleep(0.01)
    except asyncio.CancelledError:
        ledger.write("cancelled", task.id, task.attempt)
        raise
    ledger.write("end", task.id, task.attempt)
    if task.args.get("fail"):
        raise RuntimeError("too late")

def thread(task: Task[dict[str, Any]]) -> None:
    ledger.write("start", task.id, task.attempt)
    while not _is_over():
        time.sleep(0.01)
    ledger.write("end", task.id, task.attempt)
    if task.args.get("fail"):
        raise RuntimeError("too late")

async def blocks(task: Task[Any]) -> None:
    ledger.write("start", task.id, task.attempt)
    while not _is_over():
        time.sleep(0.01)
    ledger.write("end", task.id, task.attempt)

async def tick(task: Task[Any]) -> None:
    ledger.write("start", task.id, task.attempt)

async def blocks_once(task: Task[Any]) -> None:
    ledger.write("start", task.id, task.attempt)
    if not blocked and has_read_ahead():
        blocked.append(task.id)
        ledger.write("blocked", task.id)
        while not _is_over():
            time.sleep(0.01)
        ledger.write("end", task.id)

def sync_tick(task: Task[Any]) -> None:
    ledger.write("start", task.id, task.attempt)
"""


def end_it(one: WorkerProcess) -> None:
    """Lets the handlers end that wait."""
    (one.directory / "over").touch()


def take_over(one: WorkerProcess, state: RowState) -> list[str]:
    """Makes the entries in slots of that state another consumer's, as a recoverer of another host does."""
    entries = [row.entry for row in one.rows(state)]
    one.redis.xclaim(one.queue.stream, GROUP, "elsewhere", 0, entries)
    return entries


def test_a_lost_lease_cancels_an_async_handler_and_drops_its_result(worker: MakeWorker) -> None:
    one = worker(HANDLERS).start()
    task_id = one.enqueue("awaits")
    wait_until(lambda: one.rows(RowState.RUNNING))
    (entry,) = take_over(one, RowState.RUNNING)
    before = one.hash(task_id)
    one.link.send(
        {"t": "lost", "entries": [["default", entry], ["default", "1-1"], ["nowhere", entry]], "fresh": False}
    )
    wait_until(lambda: one.ledger.entries("cancelled"))
    wait_until(lambda: one.rows() == [])
    probe = one.enqueue("tick")
    wait_until(lambda: one.hash(probe) == {})
    after = one.hash(task_id)
    for late in ("run", "started_at"):  # the worker may write its mark of a running task after `before`
        before.pop(late, None)
        after.pop(late, None)
    assert after == before
    assert one.pending() == 1
    assert one.count(Cell.LEASES_LOST) == 1
    assert one.drain() == 0


def test_a_lost_lease_drops_the_result_of_a_sync_handler(worker: MakeWorker) -> None:
    one = worker(HANDLERS).start()
    task_id = one.enqueue("thread", {"fail": True}, max_retry=0)
    wait_until(one.ledger.starts)  # its slot is also RUNNING while the arguments are validated
    (entry,) = take_over(one, RowState.RUNNING)
    one.link.send({"t": "lost", "entries": [["default", entry]], "fresh": False})
    wait_until(lambda: one.count(Cell.LEASES_LOST) == 1, what=one.log_tail())
    end_it(one)
    wait_until(lambda: one.ledger.ends()[task_id])
    wait_until(lambda: one.rows() == [])
    assert one.hash(task_id)["state"] == b"2"
    assert one.ids(State.ARCHIVED) == set()
    assert one.drain() == 0


@pytest.mark.parametrize("kind", ["awaits", "thread"])
@pytest.mark.parametrize("fail", [False, True])
def test_a_late_end_of_a_stale_owner_changes_nothing(worker: MakeWorker, kind: str, fail: bool) -> None:
    """chronos-go moved the task whatever its XACK said: a task finished elsewhere was resurrected."""
    one = worker(HANDLERS, concurrency=1).start()
    task_id = one.enqueue(kind, {"fail": fail}, max_retry=5)
    wait_until(one.ledger.starts)
    (row,) = one.rows(RowState.RUNNING)
    # recovered: the task has a new entry, which is another worker's
    one.runner.run(finish.requeue(one.queue, [finish.Requeued(row.entry.encode(), task_id)]))
    (found,) = one.redis.xreadgroup(GROUP, "elsewhere", {one.queue.stream: ">"})
    (delivered,) = one.runner.run(consume.fetch(one.queue, "elsewhere", 0, [found[1][0][0]])).tasks
    before = one.hash(task_id)
    end_it(one)
    wait_until(lambda: one.count(Cell.LEASES_LOST) == 1, what=one.log_tail())
    assert one.ledger.ends() == {task_id: 1}
    assert one.hash(task_id) == before
    assert one.redis.zcard(one.queue.retry) == 0
    wait_until(lambda: one.rows() == [])
    # and the new owner's end counts
    assert one.runner.run(finish.complete(one.queue, [finish.Completed(delivered.entry, task_id)])) == []
    assert one.hash(task_id) == {}


def test_a_task_that_another_worker_has_ended_meanwhile_counts_as_a_lost_lease(worker: MakeWorker) -> None:
    """The task ran twice, but its hash was gone: the log said that Redis had forgotten it, and the loss was
    not counted."""
    one = worker(HANDLERS, concurrency=1).start()
    task_id = one.enqueue("awaits")
    (row,) = wait_until(lambda: one.rows(RowState.RUNNING))
    one.runner.run(finish.requeue(one.queue, [finish.Requeued(row.entry.encode(), task_id)]))
    (found,) = one.redis.xreadgroup(GROUP, "elsewhere", {one.queue.stream: ">"})
    (delivered,) = one.runner.run(consume.fetch(one.queue, "elsewhere", 0, [found[1][0][0]])).tasks
    assert one.runner.run(finish.complete(one.queue, [finish.Completed(delivered.entry, task_id)])) == []
    end_it(one)
    wait_until(lambda: one.count(Cell.LEASES_LOST) == 1, what="the loss counted")
    (told,) = wait_until(lambda: one.log_records(GONE), what="the loss in the log")
    assert (told["task_id"], told["outcome"]) == (task_id, "succeeded")


@pytest.mark.parametrize("how", ["set back", "made anew"])
@pytest.mark.parametrize("by", ["a blocking read", "a cycle"])
def test_what_is_delivered_again_while_it_runs_is_not_started_twice(
    worker: MakeWorker, how: str, by: str
) -> None:
    """Somebody has set the group back, or deleted it. The second run took the first one's place: one slot was
    freed twice and one never, and the supervisor killed the worker for it at the deadline."""
    one = worker(HANDLERS, concurrency=3).start()
    running = [one.enqueue("awaits"), one.enqueue("thread")]
    wait_until(lambda: len(one.rows(RowState.RUNNING)) == 2)
    if by == "a blocking read":
        one.wait_blocked()
    if how == "set back":
        one.redis.xgroup_setid(one.queue.stream, GROUP, "0")
    else:
        one.redis.xgroup_destroy(one.queue.stream, GROUP)
    more = [one.enqueue("tick") for _ in range(10)]
    wait_until(lambda: set(more) <= set(one.ledger.starts()), what=f"what came later:\n{one.log_tail()}")
    end_it(one)
    one.wait_settled()
    assert one.ledger.starts() == dict.fromkeys([*running, *more], 1)
    assert one.count(Cell.LEASES_LOST) == 0


def test_what_was_taken_over_while_the_loop_stood_still_is_not_started(worker: MakeWorker) -> None:
    """The supervisor hands back what a worker with a blocked loop has claimed and not started, after two
    seconds. Once its loop turned again the worker started it nevertheless: two live runs.
    """
    one = worker(HANDLERS, concurrency=16)
    blocker = one.enqueue("blocks")
    one.enqueue_many("tick", 10)
    one.start()
    wait_until(lambda: one.ledger.starts()[blocker])
    lost = take_over(one, RowState.CLAIMED)
    assert len(lost) == 10, "they were to wait behind the blocker"
    time.sleep(GAP_S)
    end_it(one)
    wait_until(lambda: one.ledger.ends()[blocker])
    wait_until(lambda: one.rows() == [], what=one.log_tail())
    assert one.ledger.starts() == {blocker: 1}
    wait_until(lambda: one.count(Cell.LEASES_LOST) == 10)
    probe = one.enqueue("tick")
    wait_until(lambda: one.ledger.starts()[probe])


def test_what_the_server_has_forgotten_before_it_began_is_not_started_and_told_of(worker: MakeWorker) -> None:
    """It counted as taken over by others, although no other worker could have it."""
    one = worker(HANDLERS, concurrency=16)
    blocker = one.enqueue("blocks")
    ids = one.enqueue_many("tick", 10)
    one.start()
    wait_until(lambda: one.ledger.starts()[blocker])
    forgotten = [row.entry for row in one.rows(RowState.CLAIMED)]
    assert len(forgotten) == 10, "they were to wait behind the blocker"
    one.redis.xack(one.queue.stream, GROUP, *forgotten)
    one.redis.xdel(one.queue.stream, *forgotten)
    one.redis.delete(*(one.queue.task(task_id) for task_id in ids))
    time.sleep(GAP_S)
    end_it(one)
    wait_until(lambda: one.rows() == [], what=one.log_tail())
    wait_until(lambda: len(one.log_records(GONE)) >= 10, what=one.log_tail())
    told = one.log_records(GONE)
    assert {record["task_id"]: record["outcome"] for record in told} == dict.fromkeys(ids, "not started")
    assert one.ledger.starts() == {blocker: 1}
    wait_until(lambda: one.count(Cell.LEASES_LOST) == 10)


def test_what_was_read_ahead_and_taken_over_meanwhile_is_not_started(worker: MakeWorker) -> None:
    """How soon a worker reads ahead depends on the machine: so the first task with others behind blocks."""
    one = worker(HANDLERS, concurrency=1)
    one.enqueue_many("blocks_once", 1500)
    one.start()
    wait_until(lambda: one.ledger.entries("blocked"), what=one.log_tail())
    lost = take_over(one, RowState.CLAIMED)
    time.sleep(GAP_S)
    end_it(one)
    wait_until(lambda: len(one.ledger.starts()) == 1500 - len(lost), what=one.log_tail())
    wait_until(lambda: one.rows() == [], what=one.log_tail())
    assert one.pending() == len(lost) > 0
    assert set(one.ledger.starts().values()) == {1}


def test_what_is_still_its_own_after_a_standstill_is_started(worker: MakeWorker) -> None:
    one = worker(HANDLERS, concurrency=16)
    blocker = one.enqueue("blocks")
    ids = [blocker, *one.enqueue_many("tick", 10), *one.enqueue_many("sync_tick", 10)]
    one.start()
    wait_until(lambda: one.ledger.starts()[blocker])
    time.sleep(GAP_S)
    end_it(one)
    one.wait_settled()
    assert one.ledger.starts() == dict.fromkeys(ids, 1)
    assert one.count(Cell.LEASES_LOST) == 0


def test_a_sync_handler_runs_although_its_arguments_take_long_to_validate(worker: MakeWorker) -> None:
    """Validation blocks the loop, so the lease had to be verified before the handler was entered. Then the
    arguments were validated again, which blocked the loop again: the handler never ran."""
    source = """
    from pydantic import BaseModel, field_validator

    class Args(BaseModel):
        s: float

        @field_validator("s")
        @classmethod
        def check(cls, s: float) -> float:
            ledger.write("validated", "-")
            time.sleep(s)
            return s

    def validated(task: Task[Args]) -> None:
        ledger.write("end", task.id, task.attempt)
    """
    one = worker(source)
    ids = one.enqueue_many("validated", 3, {"s": 1.3})
    one.start()
    wait_until(lambda: len(one.ledger.ends()) == 3, what="the end of all three")
    one.wait_settled()
    assert one.ledger.ends() == dict.fromkeys(ids, 1)
    assert len(one.ledger.entries("validated")) == 3


def test_a_task_that_has_crashed_twice_runs_alone(worker: MakeWorker) -> None:
    one = worker(HANDLERS, concurrency=8, max_crashes=3)
    for _ in range(4):
        one.enqueue("awaits", {"s": 0.3})
    suspect = one.enqueue("awaits", {"s": 0.3}, max_retry=9)
    msg = one.hash(suspect)["msg"].replace(b'"retried":0', b'"retried":2')
    one.redis.hset(one.queue.task(suspect), mapping={"msg": msg, "crashes": 2})
    for _ in range(30):
        one.enqueue("awaits", {"s": 0.05})
    one.start()
    one.wait_settled()
    assert set(one.ledger.starts().values()) == {1}
    running: set[str] = set()
    beside: set[str] = set()
    for entry in one.ledger.entries():
        if entry.what == "start":
            running.add(entry.id)
        else:
            running.discard(entry.id)
        if suspect in running:
            beside |= running
    assert beside == {suspect}


def test_crashes_that_were_never_charged_are_not_the_tasks_own(worker: MakeWorker) -> None:
    """Go stores a new task under an old id and leaves our fields in the hash."""
    one = worker(HANDLERS, concurrency=2, max_crashes=3)
    suspect = one.enqueue("awaits")
    one.redis.hset(one.queue.task(suspect), "crashes", 2)
    one.enqueue("awaits")
    one.start()
    wait_until(lambda: len(one.rows(RowState.RUNNING)) == 2)


def test_with_one_crash_allowed_tasks_still_run_side_by_side(worker: MakeWorker) -> None:
    """max_crashes - 1 is 0 then, and every task has crashed 0 times: each ran alone."""
    one = worker(HANDLERS, concurrency=4, max_crashes=1)
    one.enqueue_many("awaits", 4)
    one.start()
    wait_until(lambda: len(one.rows(RowState.RUNNING)) == 4)


def test_a_run_that_outlives_its_cycle_is_marked(worker: MakeWorker) -> None:
    one = worker(HANDLERS).start()
    task_id = one.enqueue("awaits")
    found = wait_until(lambda: one.hash(task_id).get("run"))
    assert found == one.hash(task_id)["sid"]
