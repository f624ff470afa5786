"""Finds the task ids of entries, for the log."""

import pytest

from chronosd.broker.admin import inspect
from chronosd.broker.tasks import finish
from chronosd.errors import BrokerError
from chronosd.supervisor.maintenance.loop import MaintenanceLoop
from chronosd.supervisor.maintenance.task_lookup import TaskLookup
from tests.support.queues.bench import Bench


def test_what_was_asked_for_is_known_after_a_pass_and_nothing_else(bench: Bench) -> None:
    run = bench.take("a", kind="mail:send")
    names = TaskLookup(bench.namespace)
    woken: list[bool] = []
    names.wake = lambda: woken.append(True)
    entry, missing = ("q", run.entry.decode()), ("q", "1-1")
    names.ask([entry, missing])
    assert woken
    assert names.of(entry) is None
    bench.runner.drive(names.run_once())
    assert names.of(entry) == ("a", "mail:send")
    assert names.of(missing) is None
    assert names.describe([entry, missing]) == ["q 1-1", "mail:send a"]
    woken.clear()
    names.ask([entry])
    assert not woken, "it is known already"
    assert bench.runner.drive(names.run_once()).errors == {}


def test_an_entry_is_pending_until_its_pass_also_if_it_is_not_found(bench: Bench) -> None:
    names = TaskLookup(bench.namespace)
    names.ask([("q", "1-1")])
    assert names.is_pending([("q", "1-1"), ("q", "2-2")])
    assert not names.is_pending([("q", "2-2")])
    assert bench.runner.drive(names.run_once()).next_in_s is None
    assert not names.is_pending([("q", "1-1")])


def test_what_is_asked_for_during_a_pass_makes_the_next_one_due(bench: Bench) -> None:
    first, second = (("q", bench.take(task_id).entry.decode()) for task_id in "ab")
    names = TaskLookup(bench.namespace)
    loop = MaintenanceLoop(names, now=0.0)
    names.wake = lambda: loop.run_soon(0.0)
    names.ask([first])
    names.note_blocked(first, {})  # needs a second round trip
    loop.advance(bench.runner, 0.0)
    names.ask([second])
    while loop.due_at <= 0.0:
        loop.advance(bench.runner, 0.0)
    assert names.describe([second]) == ["mail:send b"]


def test_a_message_that_cannot_be_read_has_an_id_all_the_same(bench: Bench) -> None:
    run = bench.take("a")
    bench.redis.hset(bench.queue.task("a"), "msg", b"{")
    names = TaskLookup(bench.namespace)
    names.ask([("q", run.entry.decode())])
    bench.runner.drive(names.run_once())
    assert names.describe([("q", run.entry.decode())]) == ["a"]


def test_a_queue_that_cannot_be_read_is_reported_and_holds_up_no_other(bench: Bench, other: Bench) -> None:
    run = bench.take("a")
    other.redis.set(other.queue.stream, "no stream")
    names = TaskLookup(bench.namespace)
    names.ask([("q", run.entry.decode()), ("other", "1-1")])
    done = bench.runner.drive(names.run_once())
    assert isinstance(done.errors["other"], BrokerError)
    assert names.of(("q", run.entry.decode())) == ("a", "mail:send")


@pytest.mark.parametrize("count", [1500])
def test_what_it_keeps_is_bounded(bench: Bench, count: int) -> None:
    names = TaskLookup(bench.namespace)
    names._known = {("q", f"{i}-0"): ("id", "kind") for i in range(count)}
    bench.runner.drive(names.run_once())
    assert len(names._known) == 1000


def test_a_report_is_kept_with_the_task_while_its_run_owns_it(bench: Bench) -> None:
    bench.group()
    bench.add("running", "over")
    running, over = bench.fetch()
    names = TaskLookup(bench.namespace)
    entries = [("q", run.entry.decode()) for run in (running, over)]
    names.ask(entries)
    bench.runner.drive(names.run_once())
    bench.run(finish.requeue(bench.queue, [finish.Requeued(over.entry, "over")]))
    for entry in (*entries, ("q", "9-9")):
        names.note_blocked(entry, {"at": 1.5, "seconds": 6.0, "worker": "w", "stack": "in block"})
    bench.runner.drive(names.run_once())
    found = bench.run(inspect.show_task(bench.queue, "running"))
    assert found is not None
    assert found.blocked == {"at": 1.5, "seconds": 6.0, "worker": "w", "stack": "in block"}
    assert "blocked" not in bench.hash("over")
    bench.look().check()


@pytest.mark.parametrize("stored", [b"{", b"[]", b"7", b"\xff"])
def test_a_broken_report_is_none(bench: Bench, stored: bytes) -> None:
    bench.take("a")
    bench.redis.hset(bench.queue.task("a"), "blocked", stored)
    found = bench.run(inspect.show_task(bench.queue, "a"))
    assert found is not None
    assert found.blocked == {}
