"""No attempt starts after the expiry of its task.

Workers without a supervisor read the server's clock from their boards, so their tests move that clock.
"""

import json
import os
import signal
from pathlib import Path

import pytest

from chronosd.broker.commands import script
from chronosd.ipc.metrics import PROCESSED, CountedOutcome
from chronosd.ipc.tally import ends
from chronosd.task import State
from tests.support.interfaces import scrape
from tests.support.waiting import wait_until

HANDLERS = """
import pydantic
from chronosd.ipc.board import Cell

def _two_hours_pass():
    _board().cells[Cell.SERVER_CLOCK] += 7200 * 10**9

class _Slow(pydantic.BaseModel):
    @pydantic.model_validator(mode="after")
    def takes_long(self):
        _two_hours_pass()
        return self

async def note(task: Task[Any]) -> None:
    ledger.write("start", task.id)

async def slow(task: Task[Any]) -> None:
    ledger.write("start", task.id)
    _two_hours_pass()
    await asyncio.sleep(0)

def slow_to_validate(task: Task[_Slow]) -> None:
    ledger.write("start", task.id)

async def later(task: Task[Any]) -> None:
    ledger.write("start", task.id)
    raise RetryIn("2h")

async def with_cursor(task: Task[Any]) -> None:
    task.cursor = 1
    await later(task)

async def with_progress(task: Task[Any]) -> None:
    task.progress(1)
    await later(task)
"""


def counted(one):
    return {end: count for end, count in zip(CountedOutcome, ends(one.board), strict=True) if count}


def test_an_expired_backlog_is_archived_or_discarded_and_logged_by_its_number(worker):
    one = worker(HANDLERS, on_dead_letter={"kind": "note"}, recycle={"max_tasks": 5})
    kept = one.enqueue_many("note", 300, expires="1ms")
    discarded = one.enqueue("note", expires="1ms", discard=True, unique="1h")
    fresh = one.enqueue("note", expires="1h")
    expires_at = int(one.hash(discarded)["expires_at"])
    wait_until(lambda: server_ms(one.redis) > expires_at)
    one.start().wait_settled()
    assert one.ledger.starts() == {fresh: 1}
    assert one.ids(State.ARCHIVED) == set(kept)
    assert {one.hash(task)["error"] for task in kept} == {b"expired"}
    assert one.hash(discarded) == {}
    assert not one.redis.keys(one.queue.unique("note", "*"))
    assert counted(one) == {CountedOutcome.SUCCEEDED: 1, CountedOutcome.EXPIRED: 301}
    assert one.drain() == 0
    lines = one.log_records("tasks expired")
    assert sum(line["tasks"] for line in lines) == 301
    assert len(lines) < 30
    assert not one.log_records("task archived")


@pytest.mark.parametrize("concurrency", [1, 2])
def test_a_task_that_expires_behind_another_is_not_started_and_the_running_one_ends(worker, concurrency):
    one = worker(HANDLERS, concurrency=concurrency)
    first, second = (one.enqueue(kind, expires="1h") for kind in ("slow", "note"))
    one.start().wait_settled()
    assert one.ledger.starts() == {first: 1}
    assert one.ids(State.ARCHIVED) == {second}
    assert counted(one) == {CountedOutcome.SUCCEEDED: 1, CountedOutcome.EXPIRED: 1}


@pytest.mark.parametrize("concurrency", [1, 2], ids=["main thread", "pool"])
def test_a_task_that_expires_on_its_way_to_a_thread_is_not_started(worker, concurrency):
    one = worker(HANDLERS, concurrency=concurrency)
    late = one.enqueue("slow_to_validate", expires="1h")
    one.start().wait_settled()
    assert one.hash(late)["error"] == b"expired"
    following = one.enqueue("slow_to_validate")
    one.wait_settled()
    assert one.ledger.starts() == {following: 1}


def test_a_retry_that_is_too_late_ends_the_task_unless_it_has_a_cursor(worker):
    one = worker(HANDLERS)
    one.redis.script_load(script("store_steps").source)  # as a supervisor does
    plain, progress, cursor = (
        one.enqueue(kind, expires="1h") for kind in ("later", "with_progress", "with_cursor")
    )
    one.start().wait_settled()
    assert one.ids(State.ARCHIVED) == {plain, progress}
    assert one.ids(State.RETRY) == {cursor}
    assert counted(one)[CountedOutcome.ARCHIVED] == 2
    assert sum(counted(one).values()) == 3
    assert [line["task_id"] for line in one.log_records("task failed, will retry")] == [cursor]
    assert len(one.log_records("task failed, expires before its retry")) == 2


def server_ms(redis):
    seconds, microseconds = redis.time()
    return seconds * 1000 + microseconds // 1000


def test_nothing_starts_after_its_expiry_when_all_daemons_were_down_or_a_worker_crashed(
    daemon, client, queue, redis
):
    one = daemon(http={"listen": "127.0.0.1:0"}).start()
    before_outage = client.enqueue("count", {"until": "go"}, expires="1h").id
    wait_until(one.ledger.starts)
    one.kill()
    redis.hset(queue.keys.task(before_outage), "expires_at", server_ms(redis))
    pending = client.enqueue("count", {}, expires="1ms").id
    delayed = client.enqueue("sync", {}, delay="1ms", expires="2ms").id
    wait_until(lambda: server_ms(redis) > int(queue.field(delayed, "expires_at")))
    one.start()
    queue.wait_finished()

    before_crash = client.enqueue("count", {"until": "go"}, expires="1h").id
    wait_until(lambda: before_crash in one.ledger.starts())
    redis.hset(queue.keys.task(before_crash), "expires_at", server_ms(redis))
    os.kill(one.ledger.entries("start")[-1].pid, signal.SIGKILL)
    queue.wait_finished()

    expired = {before_outage, pending, delayed, before_crash}
    assert one.ledger.starts() == {before_outage: 1, before_crash: 1}
    assert queue.ids(State.ARCHIVED) == expired
    assert {client.status(task).error for task in expired} == {"expired"}
    where = scrape.address(one)
    wait_until(lambda: scrape.total(scrape.scrape(where), PROCESSED, outcome="expired") == 2)
    wait_until(lambda: scrape.total(scrape.scrape(where), PROCESSED, outcome="archived") == 2)  # the crashes

    Path(one.directory, "go").touch()
    assert one.run_command("task", "run", "default", pending).returncode == 0
    wait_until(lambda: pending in one.ledger.ends())
    assert one.stop() == 0


BROKEN = """
    import logging
    from chronosd import RetryIn, SkipRetry, Task
    from tests.support.apps.ledger import Ledger

    ledger = Ledger.of_environment()

    class Records(logging.Handler):
        def emit(self, record):
            ledger.write(record.levelname, record.task_id, note=record.getMessage())

    logging.getLogger("chronosd.errors").addHandler(Records())

    async def broken(task: Task[dict]) -> None:
        ledger.write("start", task.id)
        if "skip" in task.args:
            raise SkipRetry(task.args["skip"])
        if "retry_in" in task.args:
            raise RetryIn(task.args["retry_in"], "OSError: disk full", charge=task.args["charge"])
        raise OSError("disk full")

    async def alert(task: Task[dict]) -> None:
        ledger.write("alert", task.args["id"], note=task.args["error"])
"""


def test_a_task_that_expires_after_a_failure_is_reported_by_that_error(daemon, client, queue, redis):
    config = {
        "handlers": {"broken": "handlers:broken", "alert": "handlers:alert"},
        "on_dead_letter": {"kind": "alert"},
        "retry": {"base": "300d", "cap": "300d"},
    }
    one = daemon(handlers=BROKEN, config=config).start()

    def enqueue(expires="1h", discard=False, **args):
        return client.enqueue("broken", args, expires=expires, discard=discard).id

    too_late = enqueue(retry_in="2h", charge=True)
    discarded = enqueue(retry_in="2h", charge=True, discard=True)
    postponed = enqueue(retry_in="2h", charge=False)
    skipped = enqueue(skip="cancelled")
    overdue = enqueue(expires="400d")  # expires while it waits for its retry
    wait_until(lambda: queue.ids(State.RETRY) == {overdue})
    redis.hset(queue.keys.task(overdue), "expires_at", server_ms(redis))
    redis.zadd(queue.keys.retry, {overdue: 0})
    wait_until(lambda: len(one.ledger.entries("alert")) == 3)
    queue.wait_finished()
    doctor = json.loads(one.run_command("doctor", "--json").stdout)
    errors = json.loads(one.run_command("task", "errors", "--json").stdout)
    assert one.stop() == 0

    assert one.ledger.starts() == dict.fromkeys((too_late, discarded, postponed, skipped, overdue), 1)
    alerts = sorted((entry.id, entry.note) for entry in one.ledger.entries("alert"))
    full = "OSError: disk full"
    assert alerts == sorted([(too_late, full), (overdue, full), (skipped, "cancelled")])
    records = {entry.id: entry.note for entry in one.ledger.entries("ERROR")}
    assert records.keys() == {too_late, overdue, discarded, skipped}
    assert all(full in records[task] for task in (too_late, overdue, discarded))
    assert {line["task_id"] for line in one.log_records("task archived")} == {too_late, overdue, skipped}
    assert [line["task_id"] for line in one.log_records("task discarded")] == [discarded]
    found = [finding["problem"] for finding in doctor["findings"] if finding["code"] == "new-dead-letters"]
    assert [problem.partition("'broken': ")[2] for problem in found] == [full, "failed: cancelled"]
    counts = {reason["error"]: reason["count"] for reason in errors["reasons"]}
    assert counts == {full: 2, "failed: cancelled": 1, "expired": 1}
