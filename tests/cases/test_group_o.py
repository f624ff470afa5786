"""Cases of group O: clients and enqueueing."""

from __future__ import annotations

import itertools
from collections.abc import Callable

import pytest

from chronosd import BrokerUnavailable, Chain, Client
from tests.support.daemon import Daemon
from tests.support.flow import Flow, group_of
from tests.support.proxy import Proxy
from tests.support.waiting import wait_until

CALLS: dict[str, tuple[Callable[[Client], object], set[int]]] = {
    "plain": (lambda client: client.enqueue("k"), {0, 1}),
    "delayed": (lambda client: client.enqueue("k", task_id="later", delay=60), {0, 1}),
    "unique": (lambda client: client.enqueue("k", unique="1h"), {0, 1}),
    "chain": (lambda client: client.enqueue_chain(Chain().then("k").then("k")), {0, 2}),
    "many": (lambda client: client.enqueue_many([("k",)] * 1200), {0, 500, 1000, 1200}),
    "group": (lambda client: client.enqueue_group(group_of(1200)), {0, 1201}),
}
"""Calls, and how many tasks may run after each: more than 500 take several commands."""


def run_all(flow: Flow) -> int:
    """Runs what there is, due or not, as a worker does; returns how many tasks."""
    if flow.state("later"):
        flow.hasten("later")
    ran = 0
    for name in ("default", "cbq"):
        while runs := flow.fetch(name, count=500):
            assert [run for run in runs if flow.succeed(run, name=name)] == []
            ran += len(runs)
    return ran


@pytest.mark.parametrize(("call", "expected"), CALLS.values(), ids=CALLS)
def test_o153_a_client_that_dies_between_two_commands_leaves_nothing_half_done(
    flow: Flow, proxy: Proxy, call: Callable[[Client], object], expected: set[int]
) -> None:
    """A body without an entry in any queue, or a lock without a task, stayed for ever."""
    url = proxy.url_of(db=7)
    call(flow.client)
    assert run_all(flow) == max(expected)
    structure = flow.names()
    for count in itertools.count(1):
        with Client(url, namespace=flow.namespace.prefix, timeout=1) as client:
            client.enqueue("k")  # it is connected
            run_all(flow)
            proxy.cut_after(count, then="refuse")
            try:
                call(client)
            except BrokerUnavailable:
                pass
            else:
                return
        proxy.mode = "pass"
        assert run_all(flow) in expected, f"cut after {count}"
        for name in flow.names() - structure:
            assert flow.redis.ttl(f"{flow.namespace.prefix}:{name}") > 0, f"{name}, cut after {count}"


def test_o154_long_tasks_of_a_light_queue_leave_slots_to_the_heavy_one(
    daemon: Callable[..., Daemon], client: Client
) -> None:
    """A hundred tasks of a minute held every slot, and an urgent one waited behind them. ``max_in_flight``
    reserves what it leaves."""
    queues = {"high": 6, "low": {"weight": 1, "max_in_flight": 2}}
    one = daemon(workers=1, concurrency=4, queues=queues).start()
    low = [client.enqueue("count", {"sleep": 60}, queue="low").id for _ in range(20)]
    wait_until(lambda: len(one.ledger.starts()) == 2, what="as many long ones as may run")
    for _ in range(3):
        urgent = client.enqueue("count", {}, queue="high").id
        wait_until(lambda: one.ledger.ends()[urgent], what="an urgent one")  # noqa: B023
    assert not one.ledger.ends().keys() & set(low), "it waited for one of them"
    assert len(one.ledger.starts().keys() & set(low)) == 2
    one.kill()


def test_o154_a_light_queue_progresses_beside_one_that_never_empties(
    daemon: Callable[..., Daemon], client: Client
) -> None:
    """A queue that always had work starved the lighter ones."""
    one = daemon(workers=1, concurrency=2, queues={"high": 1000, "low": 1}).start()
    high = [("count", {"sleep": 0.005}, {"queue": "high"})]
    client.enqueue_many(high * 3000)
    low = client.enqueue("count", {}, queue="low").id
    wait_until(lambda: one.ledger.ends()[low], timeout_s=30, what="the light one")
    assert len(one.ledger.ends()) < 3000
    one.kill()
