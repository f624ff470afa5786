"""Keys and their limits together with the other features, on one daemon for all tests."""

import uuid

import pytest

from chronosd import Chain, Client, DuplicateTask, Group, Inspector
from chronosd.broker.message import Message, encode
from chronosd.task import State
from chronosd.values.payload import encode_args
from tests.support.daemons.daemon import Daemon
from tests.support.processes import OF_THE_SESSION
from tests.support.queues.queue_view import QueueView
from tests.support.waiting import wait_until

HANDLERS = """
import asyncio, os
from chronosd import RetryIn, SkipRetry
from tests.support.apps.ledger import Ledger

ledger = Ledger.of_environment()

async def nothing():
    pass

async def work(task):
    name, does = task.args["name"], task.args.get("does")
    ledger.write("start", name)
    try:
        await asyncio.sleep(0.01)
        while does == "wait" and not os.path.exists(name):
            await asyncio.sleep(0.01)
        if does == "postpone" and task.attempt == 1:
            raise RetryIn("1h")
        if does == "reject" and not os.path.exists(name):
            raise SkipRetry("told to")
        if does == "sleep":
            await task.step("first", nothing)
            await task.sleep("nap", "100ms")
    finally:
        ledger.write("left", name)
"""
QUEUES = {
    "ordered": {"per_key": {"ordered": True}},
    "pooled": {"per_key": {"ordered": True}, "max_in_flight": 4, "rate_limit": "200/s"},
    "limited": {"per_key": {"max_in_flight": 1}},
    "kinds": {"per_kind": {"work": {"max_in_flight": 1}}},
}
CONFIG = {
    "workers": 2,
    "queues": QUEUES,
    "pools": {"own": {"queues": ["pooled"], "workers": 1, "concurrency": 2, "recycle": {"max_tasks": 4}}},
    "handlers": {"work": "handlers:work"},
}


class Line:
    """The tasks of one key, which are known by names."""

    def __init__(self, daemon, client, inspector, redis, queue):
        self.daemon, self.client, self.inspector, self.queue = daemon, client, inspector, queue
        self.view = QueueView(redis, daemon.namespace, queue)
        self.key = uuid.uuid4().hex

    def args(self, name, does=None):
        return {"name": f"{self.key}-{name}", "does": does}

    def add(self, name, does=None, **options):
        return self.client.enqueue(
            "work", self.args(name, does), queue=self.queue, key=self.key, **options
        ).id

    def release(self, name):
        (self.daemon.directory / f"{self.key}-{name}").touch()

    def entries(self):
        return [entry for entry in self.daemon.ledger.entries() if entry.id.startswith(self.key)]

    def starts(self):
        return "".join(entry.id.partition("-")[2] for entry in self.entries() if entry.what == "start")

    def wait_starts(self, names):
        wait_until(lambda: len(self.starts()) >= len(names), what=names)
        assert self.starts() == names

    def wait_state(self, task_id, state):
        wait_until(lambda: task_id in self.view.ids(state), what=state.label)

    def let_another_key_pass(self):
        """Whatever could start before a newer task of another key has then started."""
        other = Line(self.daemon, self.client, self.inspector, self.view.redis, self.queue)
        other.add("x")
        other.add("y")
        other.wait_starts("xy")

    def finish(self):
        """Returns the names in the order of their starts. No two attempts may have overlapped."""
        self.view.wait_finished()
        keys = self.view.keys
        wait_until(lambda: not self.view.redis.exists(keys.waiting, keys.keys, keys.slots), what="no index")
        assert [entry.what for entry in self.entries()] == ["start", "left"] * len(self.starts())
        return self.starts()


@pytest.fixture(scope="module")
def shared(tmp_path_factory, server):
    directory, namespace = tmp_path_factory.mktemp("combinations"), f"t{uuid.uuid4().hex}"
    with Daemon(
        directory, redis_url=server.url, namespace=namespace, config=CONFIG, handlers=HANDLERS
    ) as one:
        OF_THE_SESSION.add(one.start().pid)
        yield one
        OF_THE_SESSION.discard(one.pid)
        assert one.stop() == 0


@pytest.fixture
def line(shared, redis):
    where = {"url": shared.redis_url, "namespace": shared.namespace, "timeout": 30}
    with Client(**where) as client, Inspector(**where) as inspector:
        yield lambda queue="ordered": Line(shared, client, inspector, redis, queue)


@pytest.mark.parametrize("queue", ["ordered", "pooled"])
def test_an_ordered_task_keeps_its_turn_across_steps_sleeps_and_recycled_workers(line, queue):
    one = line(queue)
    for name, does in zip("abcd", ["sleep", None, "sleep", None], strict=True):
        one.add(name, does)
    assert one.finish() == "aabccd"


def test_a_task_that_waits_for_its_retry_holds_no_slot_of_max_in_flight(line):
    one = line("limited")
    first = one.add("a", "postpone")
    one.add("b")
    one.wait_starts("ab")
    one.inspector.run_task(first)
    assert one.finish() == "aba"


@pytest.mark.parametrize(
    ("action", "starts"), [("run_task", "aabc"), ("delete_task", "abc"), ("cancel", "abc")]
)
def test_an_operator_unblocks_a_key_whose_first_task_waits_for_its_retry(line, action, starts):
    one = line()
    first, _, _ = one.add("a", "postpone"), one.add("b"), one.add("c")
    one.wait_state(first, State.RETRY)
    one.let_another_key_pass()
    assert one.starts() == "a"
    getattr(one.inspector, action)(first)
    assert one.finish() == starts


def test_cancelled_deleted_and_expired_tasks_leave_their_line(line):
    one = line()
    running, cancelled, deleted = one.add("a", "wait"), one.add("b"), one.add("c")
    expired, too_late = one.add("d", expires="1ms"), one.add("e", "postpone", expires="30m")
    one.add("f")
    one.wait_starts("a")
    one.let_another_key_pass()
    one.inspector.cancel(cancelled)
    one.inspector.delete_task(deleted)
    one.inspector.cancel(running)
    assert one.finish() == "aef"
    assert {running, expired, too_late} <= one.view.ids(State.ARCHIVED)


def test_a_dead_letter_blocks_nothing_and_joins_the_end_of_its_line_when_it_is_run(line):
    one = line()
    dead, _, _ = one.add("a", "reject"), one.add("b", "wait"), one.add("c")
    one.wait_starts("ab")
    one.release("a")
    one.inspector.run_task(dead)
    one.let_another_key_pass()
    one.release("b")
    assert one.finish() == "abca"


def test_a_unique_task_keeps_its_lock_while_its_key_is_busy(line):
    one = line()
    one.add("a", "wait")
    one.add("b", unique="1h")
    one.let_another_key_pass()
    with pytest.raises(DuplicateTask):
        one.add("b", unique="1h")
    one.release("a")
    assert one.finish() == "ab"
    one.add("b", unique="1h")
    assert one.finish() == "abb"


def test_debounced_calls_merge_behind_a_running_one_and_keep_their_place(line):
    one = line()
    debounce = {"debounce": 0, "debounce_key": "document"}
    one.add("a", "wait", **debounce)
    one.wait_starts("a")
    merged = one.add("b", **debounce)
    one.add("z")
    one.let_another_key_pass()
    assert one.add("c", **debounce) == merged
    one.release("a")
    assert one.finish() == "acz"


def test_a_paused_queue_keeps_its_order(line):
    one = line()
    for name in "abc":
        one.add(name, "wait" if name == "a" else None)
    one.wait_starts("a")
    one.inspector.pause("ordered")
    try:
        wait_until(lambda: one.daemon.ask("status")["paused"] == ["ordered"], what="the workers are told")
        one.release("a")
        one.add("d")
        wait_until(lambda: one.view.pending() == 0, what="the end of the running task")
        line("limited").let_another_key_pass()
        assert one.starts() == "a"
    finally:
        one.inspector.resume("ordered")
    assert one.finish() == "abcd"


def test_priorities_order_the_tasks_of_a_key_at_its_limit(line):
    one = line("limited")
    one.add("a", "wait")
    one.wait_starts("a")
    for name, priority in zip("bcde", [-100, 0, 100, 0], strict=True):
        one.add(name, priority=priority)
    one.release("a")
    assert one.finish() == "adceb"


def test_the_limit_of_a_kind_covers_chains_groups_and_tasks_that_go_has_stored(line):
    one = line("kinds")
    chain, group = Chain(), Group()
    for name in "ab":
        chain.then("work", one.args(name), queue="kinds")
        group.add("work", one.args(name.upper()), queue="kinds")
    group.on_complete("work", one.args("C"), queue="kinds")
    one.client.enqueue_chain(chain)
    one.client.enqueue_group(group)
    for name in "xyz":
        message = Message(f"{one.key}{name}", "work", payload=encode_args(one.args(name)), queue="kinds")
        stored = {"msg": encode(message, State.PENDING), "state": int(State.PENDING)}
        one.view.redis.hset(one.view.keys.task(message.id), mapping=stored)
        one.view.redis.xadd(one.view.keys.stream, {"task_id": message.id})
    assert sorted(one.finish()) == sorted("abABCxyz")


def test_a_reload_that_changes_the_limits_keeps_the_slots_of_running_and_postponed_tasks(line, shared):
    running, postponed = line(), line()
    running.add("a", "wait")
    first = postponed.add("a", "postpone")
    for one in (running, postponed):
        one.add("b")
        one.wait_starts("a")
    postponed.wait_state(first, State.RETRY)
    changed = {"ordered": {"per_key": {"ordered": True, "rate_limit": "1000/s"}}}
    shared.write_config({**CONFIG, "queues": QUEUES | changed})
    assert shared.ask("reload")["ok"]
    limits = running.view.keys.flow, "limits"
    wait_until(lambda: b"1000/s" in running.view.redis.hget(*limits), what="the new limits")
    running.let_another_key_pass()
    assert (running.starts(), postponed.starts()) == ("a", "a")
    running.release("a")
    postponed.inspector.run_task(first)
    assert (running.finish(), postponed.finish()) == ("ab", "aab")
