"""The parts of a worker's state, each without Redis, and the rule that only a part changes its attributes."""

import ast
from pathlib import Path
from types import SimpleNamespace

import chronosd.worker
from chronosd.broker.keys import Namespace
from chronosd.broker.tasks.consume import Delivery, Fetched
from chronosd.errors import BrokerUnavailable
from chronosd.worker.state.buffer import Buffer
from chronosd.worker.state.capacity import Capacity
from chronosd.worker.state.inbox import Inbox
from chronosd.worker.state.isolation import FIRST_WAIT_S, Isolation
from chronosd.worker.state.marks import PendingMarks
from chronosd.worker.state.mode import Mode
from chronosd.worker.state.writes import PendingWrites

PARTS = {"worker", "_worker", "buffer", "capacity", "isolation", "governor", "executor", "confirmations"}
MUTATORS = {"append", "appendleft", "add", "discard", "update", "clear", "pop", "popleft", "remove", "extend"}
CONTAINERS = {"runs", "delivered", "arrived", "body_reads", "unsent", "waiting", "lost_replies"}


def names_in(node):
    """``a.b[0].c`` gives a, b, c."""
    while isinstance(node, ast.Subscript):
        node = node.value
    if isinstance(node, ast.Attribute):
        return [*names_in(node.value), node.attr]
    return [node.id] if isinstance(node, ast.Name) else [""]


def changed_by(node):
    if isinstance(node, ast.Attribute | ast.Subscript) and not isinstance(node.ctx, ast.Load):
        return names_in(node)
    is_mutator = isinstance(node, ast.Attribute) and node.attr in MUTATORS
    return names if is_mutator and (names := names_in(node.value))[-1] in CONTAINERS else []


def test_no_module_changes_the_attributes_of_a_part():
    package = Path(chronosd.worker.__file__).parent
    changes = [
        f"{path.name}: {'.'.join(names)}"
        for path in package.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if PARTS.intersection((names := changed_by(node))[:-1]) and "cells" not in names  # shared memory
    ]
    assert changes == ["start.py: buffer.is_starting"] * 2


def test_a_start_that_is_undone_does_not_count_towards_max_tasks():
    capacity = Capacity(concurrency=3, max_tasks=2)
    capacity.start()
    capacity.undo_start()
    assert (capacity.active, capacity.free) == (0, 2)
    capacity.start()
    capacity.end()
    assert (capacity.active, capacity.free) == (0, 1)


def test_taking_from_the_buffer_keeps_both_orders_and_the_same_deque():
    buffer = Buffer()
    runs = buffer.runs
    for number in (2, 3, 4, 5):
        buffer.append(number)
    buffer.put_back(1)
    assert buffer.take(lambda number: number % 2) == [1, 3, 5]
    assert (buffer.discard(1), buffer.discard(2), list(runs)) == (False, True, [4])


def test_a_delivered_entry_is_fetched_once_and_not_during_a_backoff():
    inbox = Inbox(2)
    inbox.add_delivered([(0, b"1-0"), (1, b"1-0"), (0, b"1-0"), (0, b"2-0")])
    assert inbox.take_delivered({1}, lambda key: key == (0, b"2-0")) == {0: [b"1-0"]}
    assert inbox.take_delivered((), lambda key: False) == {1: [b"1-0"]}
    assert inbox.count == 0


def test_an_older_arrival_does_not_set_back_the_newest_entry():
    inbox = Inbox(1)
    for entry in (b"10-0", b"9-0"):
        inbox.add_arrived(0, Delivery([Fetched(entry, "id", b"", 0, 0.0)], []))
    assert (inbox.newest, inbox.count) == ([b"10-0"], 2)
    assert [arrival.tasks[0].entry for arrival in inbox.take_arrived()] == [b"10-0", b"9-0"]
    assert inbox.count == 0


def test_unanswered_writes_are_resent_first_and_a_queue_in_backoff_keeps_its_writes():
    no_steps = SimpleNamespace(changed=(), has_to_send=lambda in_backoff: False)
    writes = PendingWrites([Namespace("n").queue(name) for name in "ab"], None, no_steps)
    writes.complete(0, b"1-0", "first", "")
    writes.unanswered(writes.take(()), BrokerUnavailable("lost", maybe_enqueued=True))
    writes.complete(0, b"2-0", "second", "")
    writes.requeue((1, b"3-0"), "third")
    assert [(batch.entries, batch.resent) for batch in writes.take({1})] == [
        ([b"1-0"], True),
        ([b"2-0"], False),
    ]
    assert (writes.is_due({1}), writes.is_due(), list(writes.entry_keys())) == (False, True, [(1, b"3-0")])


def test_a_run_is_marked_by_its_second_cycle_and_again_if_that_is_unanswered():
    marks = PendingMarks(always_first=False)
    marks.add_started("long")
    marks.add_started("brief")
    assert marks.take_due({"long", "brief"}) == []
    assert marks.take_due({"long"}) == ["long"]
    assert not marks.has_unmarked
    marks.unanswered(["long"])
    assert marks.take_due({"long"}) == ["long"]


def test_an_isolation_ends_with_its_own_run_or_when_its_wait_runs_out():
    isolation, run = Isolation(max_crashes=3), SimpleNamespace(message=SimpleNamespace(id="t"))
    isolation.begin(run, 100.0)
    isolation.release(object())
    assert (isolation.give_up_if_overdue(101.0), isolation.run) == (None, run)
    assert (isolation.give_up_if_overdue(107.0), isolation.run) == ((FIRST_WAIT_S, 7.0), None)


def test_a_draining_worker_does_not_resume():
    mode = Mode()
    mode.quiet()
    mode.resume()
    assert mode.is_fetching
    mode.drain()
    mode.resume()
    assert not mode.is_fetching
