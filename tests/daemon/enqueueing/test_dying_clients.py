"""A client that dies during a call leaves nothing half done."""

import itertools
from collections.abc import Callable

import pytest

from chronosd import BrokerUnavailable, Chain, Client
from tests.support.queues.flow import Flow, group_of
from tests.support.servers.proxy import Proxy

CALLS: dict[str, tuple[Callable[[Client], object], set[int]]] = {
    "plain": (lambda client: client.enqueue("k"), {0, 1}),
    "delayed": (lambda client: client.enqueue("k", task_id="later", delay=60), {0, 1}),
    "unique": (lambda client: client.enqueue("k", unique="1h"), {0, 1}),
    "chain": (lambda client: client.enqueue_chain(Chain().then("k").then("k")), {0, 2}),
    "many": (lambda client: client.enqueue_many([("k",)] * 1200), {0, 500, 1000, 1200}),
    "group": (lambda client: client.enqueue_group(group_of(1200)), {0, 1201}),
}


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
def test_a_client_that_dies_between_two_commands_leaves_nothing_half_done(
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
