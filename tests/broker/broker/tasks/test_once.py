"""A call whose reply is lost is sent again, and takes effect once, whatever its task has done meanwhile."""

import asyncio
from collections.abc import Callable, Coroutine
from time import monotonic
from typing import Any

import pytest

from chronosd import AsyncClient, Chain, Client, Group
from chronosd.broker.commands import Attempts, Command
from chronosd.broker.connection.replies import classify
from chronosd.broker.message import Message, encode
from chronosd.broker.tasks.cancel import Cancellation, mark_cancelled
from chronosd.broker.tasks.enqueue import NewTask, enqueue
from chronosd.broker.tasks.once import RESEND_S, resend_until_answered
from chronosd.cli.main import main
from chronosd.errors import BrokerUnavailable, ErrorClass
from chronosd.inspector.inspector import Inspector
from chronosd.task import State
from tests.support.queues.bench import Bench
from tests.support.queues.flow import Flow
from tests.support.servers.proxy import Proxy
from tests.support.waiting import LONG_S


@pytest.fixture
def url(proxy: Proxy) -> str:
    """The database that ``flow`` and ``bench`` look into, through the relay."""
    return proxy.url_of(db=7)


def run_all(flow: Flow) -> list[str]:
    """Runs what is ready, and what follows it, as a worker does; returns the ids."""
    ran: list[str] = []
    while runs := flow.fetch(count=500):
        for run in runs:
            assert flow.succeed(run) == []
        ran += [run.task_id for run in runs]
    return ran


def by_client(call: Callable[[Client], object]) -> Callable[[str, str], object]:
    def run(url: str, namespace: str) -> object:
        with Client(url, namespace=namespace, timeout=LONG_S) as client:
            return call(client)

    return run


def by_async_client(
    call: Callable[[AsyncClient], Coroutine[Any, Any, object]],
) -> Callable[[str, str], object]:
    def run(url: str, namespace: str) -> object:
        async def make() -> object:
            async with AsyncClient(url, namespace=namespace, timeout=LONG_S) as client:
                return await call(client)

        return asyncio.run(make())

    return run


def by_command_line(url: str, namespace: str) -> None:
    assert main(["enqueue", "k", "--redis", url, "--namespace", namespace]) == 0


def a_group() -> Group:
    return Group().add("k").add("k").on_complete("k")


CALLS = {
    "enqueue": by_client(lambda client: client.enqueue("k")),
    "own id": by_client(lambda client: client.enqueue("k", task_id="a")),
    "unique": by_client(lambda client: client.enqueue("k", unique="1h")),
    "many": by_client(lambda client: client.enqueue_many([("k",)] * 3)),
    "chain": by_client(lambda client: client.enqueue_chain(Chain().then("k").then("k"))),
    "group": by_client(lambda client: client.enqueue_group(a_group())),
    "async": by_async_client(lambda client: client.enqueue("k")),
    "async many": by_async_client(lambda client: client.enqueue_many([("k",)] * 3)),
    "async group": by_async_client(lambda client: client.enqueue_group(a_group())),
    "command line": by_command_line,
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_a_task_that_ended_before_its_call_was_sent_again_does_not_run_twice(
    flow: Flow, proxy: Proxy, url: str, call: Callable[[str, str], object]
) -> None:
    """The reply was lost with its connection, and an idle worker ended and deleted the task. The resend found
    no such task, and enqueued it once more: without an error, and without a line in any log."""
    proxy.lose_reply(when=lambda: run_all(flow))
    call(url, flow.namespace.prefix)
    assert proxy.lost == 1
    assert run_all(flow) == []


def test_of_many_tasks_none_runs_twice_where_a_reply_is_lost_in_the_middle(
    flow: Flow, proxy: Proxy, url: str
) -> None:
    """As above, in the part of an enqueue_many call that sends ahead of the replies."""
    ran: list[str] = []

    def is_middle() -> bool:
        ran.extend(run_all(flow))
        return len(ran) > 2000

    proxy.lose_reply(when=is_middle)
    with Client(url, namespace=flow.namespace.prefix, timeout=LONG_S) as client:
        made = client.enqueue_many([("k",)] * 6000)
    assert proxy.lost == 1
    assert sorted(ran + run_all(flow)) == sorted(info.id for info in made)


@pytest.mark.parametrize(
    ("refusal", "may_be_stored"),
    [
        ("MISCONF Errors writing to the AOF file: No space left on device", True),
        ("NOPERM this user has no permissions to run the 'evalsha' command", True),
        ("OOM command not allowed when used memory > 'maxmemory'", False),  # a receipt would have answered
    ],
)
def test_a_refusal_after_a_lost_reply_does_not_deny_a_task_that_may_be_stored(ns, refusal, may_be_stored):
    lost = BrokerUnavailable("closed", maybe_enqueued=True, trouble=ErrorClass.RECONNECT)
    command = enqueue(ns.queue("q"), [NewTask("a", b"{}")])
    attempts = resend_until_answered([command], monotonic() + LONG_S, first=lost)
    next(attempts)
    with pytest.raises(StopIteration) as end:
        attempts.send([classify(refusal)])
    (error,) = end.value.value
    assert refusal in str(error)
    assert getattr(error, "maybe_enqueued", False) is may_be_stored


def test_enqueue_many_does_not_deny_a_batch_whose_resend_is_refused(fresh_server, fresh_bench):
    redis, queue = fresh_bench.redis, fresh_bench.namespace.queue("default")

    def refuses_after_the_second_batch():
        return redis.xlen(queue.stream) == 1000 and redis.execute_command("ACL SETUSER default -evalsha")

    with (
        Proxy(fresh_server.url) as proxy,
        Client(proxy.url, namespace=fresh_bench.namespace.prefix, timeout=LONG_S) as client,
    ):
        proxy.lose_reply(when=refuses_after_the_second_batch)
        with pytest.raises(BrokerUnavailable, match="NOPERM") as failure:
            client.enqueue_many([("k",)] * 1000)
    assert failure.value.maybe_enqueued


def test_what_an_operator_did_is_no_error_because_the_reply_was_lost(
    flow: Flow, proxy: Proxy, url: str
) -> None:
    """A cancel whose reply was lost raised TaskNotFound although it had worked; so did a deletion."""
    key = flow.queue("default").task("a")
    with (
        Client(url, namespace=flow.namespace.prefix, timeout=LONG_S) as client,
        Inspector(url, namespace=flow.namespace.prefix, timeout=LONG_S) as inspector,
    ):
        client.enqueue("k", task_id="a", delay=60)
        proxy.lose_reply(when=lambda: not flow.redis.exists(key))
        assert client.cancel("a", "default") is Cancellation.REMOVED
        client.enqueue("k", task_id="a", delay=60)
        proxy.lose_reply(when=lambda: not flow.redis.exists(key))
        inspector.delete_task("a", "default")
        client.enqueue("k", task_id="a", delay=60)
        proxy.lose_reply(when=lambda: run_all(flow))
        assert inspector.run_task("a", "default")
    assert proxy.lost == 3
    assert run_all(flow) == []


def test_a_run_that_has_ended_since_it_was_cancelled_is_still_said_to_be_cancelled(bench: Bench) -> None:
    run = bench.take("a")
    command = mark_cancelled(bench.queue, "a")
    assert bench.run(command) is Cancellation.MARKED
    bench.done(run)
    assert bench.run(command) is Cancellation.MARKED
    assert bench.run(mark_cancelled(bench.queue, "a")) is Cancellation.ABSENT


def test_one_call_after_another_uses_one_key_that_is_forgotten_later_than_any_resend(
    flow: Flow, url: str
) -> None:
    with Client(url, namespace=flow.namespace.prefix, timeout=LONG_S) as client:
        for _ in range(20):
            client.enqueue("k")
        (key,) = flow.redis.keys(flow.queue("default").call("*"))
        assert RESEND_S < flow.redis.ttl(key) <= 2 * RESEND_S


def test_a_copy_of_a_call_that_arrives_after_other_calls_is_not_carried_out(flow: Flow) -> None:
    """The first copy was held up in the network, and the call sent again had its answer. If another call had
    taken over the caller's name by then, the late copy would have been taken for a new call."""
    queue, runner = flow.queue("default"), flow.runner

    def store(task_id: str) -> tuple[Command[list[str]], Attempts[list[Any]]]:
        message = Message(task_id, "k", "default", b"{}")
        command = enqueue(queue, [NewTask(task_id, encode(message, State.PENDING))])
        attempts = resend_until_answered([command], monotonic() + 20)
        next(attempts)
        return command, attempts

    first, attempts = store("a")
    attempts.throw(BrokerUnavailable("no answer", maybe_enqueued=True))
    with pytest.raises(StopIteration):
        attempts.send([runner.run(first)])
    second, attempts = store("b")
    with pytest.raises(StopIteration):
        attempts.send([runner.run(second)])
    assert run_all(flow) == ["a", "b"]
    runner.run(first)
    assert run_all(flow) == []
