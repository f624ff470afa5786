"""Messages of other programs that are too long to be read, in the hands of an operator and of a recoverer."""

from typing import Any

import pytest

from chronosd import Client, PayloadTooLarge, TaskActive
from chronosd.broker.message import MAX_MESSAGE_BYTES
from chronosd.broker.tasks import settle
from chronosd.broker.tasks.decide import Action, Death, Policy
from chronosd.inspector.inspector import Inspector
from chronosd.task import State
from tests.support.queues.bench import Bench
from tests.support.waiting import LONG_S

TOO_LONG = b" " * (MAX_MESSAGE_BYTES + 1)


def put(bench: Bench, task_id: str) -> None:
    """A dead letter."""
    bench.redis.hset(bench.queue.task(task_id), mapping={"msg": TOO_LONG, "state": "5", "error": "why"})
    bench.redis.zadd(bench.queue.archived, {task_id: 1})


def test_it_is_listed_and_shown_with_its_length_run_and_deleted(bench: Bench, inspector: Inspector) -> None:
    """Each of these read it, which took longer than a client waits: such a task could not even be deleted."""
    bench.group()
    put(bench, "a")
    (listed,) = inspector.list_tasks("q", State.ARCHIVED).tasks
    assert (listed.id, listed.size, listed.error) == ("a", len(TOO_LONG), "why")
    assert "too large to read" in listed.problem
    shown: Any = inspector.show_task("q", "a")
    assert (shown.state, shown.message, shown.error, shown.raw) == (State.ARCHIVED, None, "why", b"")
    assert "too large to read" in shown.problem
    inspector.run_task("a", queue="q")
    assert bench.look().waiting == ["a"]
    (run,) = bench.fetch()
    assert run.msg == len(TOO_LONG)
    with pytest.raises(TaskActive):
        inspector.delete_task("a", queue="q")
    inspector.delete_task("a", queue="q", force=True)
    assert bench.look().hashes == {}


def test_many_are_run_again_or_purged_page_by_page(bench: Bench, inspector: Inspector) -> None:
    bench.group()
    put(bench, "a")
    assert inspector.run_all("q").moved == 1
    assert bench.look().waiting == ["a"]
    assert inspector.purge("q").moved == 1
    assert bench.look().hashes == {}


def test_what_a_dead_worker_held_is_recovered_beside_it(bench: Bench) -> None:
    bench.group()
    bench.add("long", "short")
    for run in bench.fetch():
        bench.redis.hset(bench.queue.task(run.task_id), "run", run.entry)
    bench.redis.hset(bench.queue.task("long"), "msg", TOO_LONG)
    death, policy = Death("killed", "c1"), Policy(3, lambda kind, retried: 1.0)
    found = bench.runner.drive(settle.settle({"q": bench.queue}, "c1", {}, Action.CHARGE, death, policy))
    assert (found.archived_ids, found.retried_ids) == (["long"], ["short"])
    assert "too large to read" in bench.hash("long")["error"]


def test_a_client_sends_nothing_that_no_worker_would_read(bench: Bench, bench_url: str) -> None:
    with (
        Client(bench_url, namespace=bench.namespace.prefix, max_payload="512MiB", timeout=LONG_S) as client,
        pytest.raises(PayloadTooLarge, match="max_payload is 49283072"),
    ):
        client.enqueue("k", "x" * (47 << 20))
