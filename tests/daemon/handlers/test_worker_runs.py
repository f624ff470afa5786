"""What a worker does with tasks: runs them, acknowledges every end, keeps to the weights."""

import json
import time

import pytest

from chronosd import Chain, Group
from chronosd.broker.tasks.cancel import Cancellation
from chronosd.ipc import tally
from chronosd.ipc.board import Cell
from chronosd.ipc.metrics import CountedOutcome
from chronosd.task import State
from tests.support.daemons.wakeups import wait_for_wakeup
from tests.support.daemons.worker import MakeWorker
from tests.support.waiting import wait_until

HANDLERS = """
async def ok(task: Task[dict[str, Any]]) -> None:
    ledger.write("start", task.id, task.attempt)

async def result(task: Task[Any]) -> Any:
    return {"of": task.id}

def sync(task: Task[Any]) -> None:
    ledger.write("start", task.id, task.attempt)

async def fail(task: Task[Any]) -> None:
    raise RuntimeError("told to")

def sync_fail(task: Task[Any]) -> None:
    raise RuntimeError("told to")

async def skip(task: Task[Any]) -> None:
    raise SkipRetry("never")

async def later(task: Task[Any]) -> None:
    raise RetryIn("1h", "not now", charge=task.args["charge"])

async def typed(task: Task[dict[str, int]]) -> None:
    pass

async def unstorable(task: Task[Any]) -> Any:
    return float("nan")

async def cancels_itself(task: Task[Any]) -> None:
    asyncio.current_task().cancel()
    await asyncio.sleep(10)

async def slow(task: Task[Any]) -> None:
    await asyncio.sleep(60)
"""


def test_a_task_runs_once_and_leaves_nothing_behind(worker: MakeWorker) -> None:
    one = worker(HANDLERS).start()
    ids = [one.enqueue("ok"), one.enqueue("sync")]
    one.wait_settled()
    assert one.ledger.starts() == dict.fromkeys(ids, 1)
    assert [one.hash(task_id) for task_id in ids] == [{}, {}]
    assert one.drain() == 0
    assert one.rows() == []


EXITS = {
    "success": ("ok", {}, {}),
    "success in a thread": ("sync", {}, {}),
    "a kept success": ("result", {}, {"retention": "1h"}),
    "a retry": ("fail", {}, {}),
    "a retry in a thread": ("sync_fail", {}, {}),
    "retries spent": ("fail", {}, {"max_retry": 0}),
    "a discard": ("fail", {}, {"max_retry": 0, "discard": True}),
    "SkipRetry": ("skip", {}, {}),
    "RetryIn": ("later", {"charge": True}, {}),
    "RetryIn uncharged": ("later", {"charge": False}, {}),
    "an invalid payload": ("typed", {"a": "b"}, {}),
    "a result that cannot be stored": ("unstorable", {}, {"retention": "1h"}),
    "a handler that cancels itself": ("cancels_itself", {}, {}),
    "an unknown kind": ("nobody:knows", {}, {}),
    "a timeout": ("slow", {}, {}),
}


def test_every_way_to_end_acknowledges_its_entry(worker: MakeWorker) -> None:
    one = worker(HANDLERS, handlers={"slow": {"import": "{module}:slow", "timeout": "100ms"}}).start()
    for kind, args, options in EXITS.values():
        for _ in range(40):
            one.enqueue(kind, args, **options)
    one.wait_settled()
    states = {
        state: len(one.ids(state))
        for state in (State.RETRY, State.ARCHIVED, State.COMPLETED, State.SCHEDULED)
    }
    assert states == {State.RETRY: 280, State.ARCHIVED: 160, State.COMPLETED: 40, State.SCHEDULED: 0}
    assert one.drain() == 0
    assert one.rows() == []
    consumers = one.redis.xinfo_consumers(one.queue.stream, "chronos")
    assert [c["pending"] for c in consumers] == [0]


def test_a_result_that_is_not_json_archives_its_task_only_where_it_is_used(worker: MakeWorker) -> None:
    """`return user` archived a task that had done its work, and running it again repeated the effect."""
    one = worker(
        """
        async def user(task: Task[Any]) -> Any:
            return object()

        def in_thread(task: Task[Any]) -> Any:
            return object()

        async def last(task: Task[Any]) -> None:
            pass
        """
    ).start()
    for kind in ("user", "in_thread"):
        one.enqueue_many(kind, 5)
    one.client.enqueue_chain(Chain().then("last").then("user"))  # which is followed by nothing
    one.wait_settled()
    assert one.ids(State.ARCHIVED) == set(), one.log_tail()
    warnings = one.log_records("unused result ignored")
    assert sorted(line["kind"] for line in warnings) == ["in_thread", "user"], "once per kind"
    assert all("cannot be stored" in line["error"] for line in warnings)

    kept = one.enqueue("user", retention="1h")
    first = one.client.enqueue_chain(Chain().then("user").then("last")).first.id
    member = one.client.enqueue_group(Group().add("user").on_complete("last")).members[0].id
    one.wait_settled()
    assert one.ids(State.ARCHIVED) == {kept, first, member}
    assert "the result cannot be stored" in one.message(kept)["last_err"]
    assert one.drain() == 0


def test_a_timeout_fails_the_attempt_with_timeout_error(worker: MakeWorker) -> None:
    one = worker(HANDLERS, handlers={"slow": {"import": "{module}:slow", "timeout": "50ms"}}).start()
    task_id = one.enqueue("slow")
    one.wait_settled()
    assert one.message(task_id)["last_err"] == "TimeoutError: timed out after 50ms"
    assert one.message(task_id)["retried"] == 1


def test_queues_share_by_weight_and_the_lightest_progresses(worker: MakeWorker) -> None:
    queues = {"critical": 6, "default": 3, "low": 1}
    one = worker(
        "async def tick(task: Task[Any]) -> None:\n    ledger.write('start', task.queue)\n",
        queues=queues,
        concurrency=4,
    )
    for name in queues:
        one.enqueue_many("tick", 3000, queue=name)
    one.start()
    wait_until(lambda: len(one.ledger.entries()) >= 2500)
    one.drain()
    first = one.ledger.entries()[:2500]
    counts = {name: sum(entry.id == name for entry in first) for name in queues}
    for name, weight in queues.items():
        assert counts[name] / 2500 == pytest.approx(weight / 10, rel=0.1)


def test_strict_priority_drains_the_heavier_queue_first(worker: MakeWorker) -> None:
    queues = {"low": 1, "critical": 6}
    one = worker(
        "async def tick(task: Task[Any]) -> None:\n    ledger.write('start', task.queue)\n",
        queues=queues,
        concurrency=4,
        strict_priority=True,
    )
    for name in queues:
        one.enqueue_many("tick", 500, queue=name)
    one.start()
    one.wait_settled()
    order = [entry.id for entry in one.ledger.entries()]
    assert order.index("low") > 480


def test_an_idle_worker_starts_a_task_of_any_queue_at_once(worker: MakeWorker, redis_url: str) -> None:
    """chronos-go blocks on one queue for a second: a task of another waits that long."""
    queues = {"critical": 6, "default": 3, "low": 1}
    source = "async def now(task: Task[Any]) -> None:\n    ledger.write('start', task.id)\n"
    one = worker(source, queues=queues, concurrency=1).start()
    for name in queues:
        wait_for_wakeup(redis_url, one.ledger, lambda name=name: one.enqueue("now", queue=name))
    one.wait_settled()
    assert one.succeeded() == len(one.ledger.starts())


def test_an_idle_worker_asks_little(worker: MakeWorker) -> None:
    one = worker(HANDLERS, queues={"a": 1, "b": 1, "c": 1}).start()
    one.wait_blocked()
    before = one.count(Cell.CYCLES)
    began = time.monotonic()
    wait_until(lambda: one.count(Cell.CYCLES) >= before + 2)
    assert time.monotonic() - began > 0.8


CANCELLED = """
async def fails(task: Task[str]) -> None:
    ledger.write("start", task.id, task.attempt)
    while not os.path.exists(task.args):
        await asyncio.sleep(0.01)
    raise RuntimeError("told to")
"""


def test_what_was_cancelled_and_ends_before_its_worker_is_told_counts_as_cancelled(
    worker: MakeWorker,
) -> None:
    """It was told to be tried again, and counted so, although it never ran again."""
    one = worker(CANCELLED).start()
    until = one.directory / "until"
    task_id = one.enqueue("fails", str(until))
    wait_until(lambda: one.ledger.starts()[task_id], what=one.log_tail())
    assert one.client.cancel(task_id) is Cancellation.MARKED
    until.touch()
    one.wait_settled()
    assert one.drain() == 0
    assert one.ids(State.ARCHIVED) == {task_id}
    (counts,) = tally.read(one.board).outcomes.values()
    assert {CountedOutcome(i): n for i, n in enumerate(counts) if n} == {CountedOutcome.CANCELLED: 1}
    (told,) = one.log_records("task cancelled")
    assert (told["task_id"], told["error"]) == (task_id, "cancelled")


FAILING = """
async def third_time(task: Task[Any]) -> str:
    if task.attempt == 1:
        raise RetryIn("1h", "not now", charge=False)
    if task.attempt == 2:
        raise OSError("no")
    return "done"
"""


def test_attempts_that_failed_stay_with_the_task_and_a_success_adds_none(worker: MakeWorker) -> None:
    """Only the last error could be read, and nothing of it once the task had succeeded."""
    one = worker(FAILING).start()
    task_id = one.enqueue("third_time", retention="1h")
    for _ in range(2):
        one.wait_settled()
        one.forward()
    one.wait_settled()
    assert one.ids(State.COMPLETED) == {task_id}
    stored = one.hash(task_id)
    attempts = json.loads(stored["attempts"])
    assert [(a["attempt"], a["outcome"], a["error"]) for a in attempts] == [
        (1, "postponed", "not now"),
        (2, "failed", "OSError: no"),
    ]
    assert {a["worker"] for a in attempts} == {one.board.consumer}
    assert all(0 <= a["took_s"] < 60 and abs(time.time() - a["at"]) < 60 for a in attempts)
    assert stored["stack"].endswith(b', in third_time\n    raise OSError("no")\nOSError: no')
