"""SyncRunner: deadlines, resends, threads, forks."""

import gc
import itertools
import os
import subprocess
import sys
import threading
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from chronosd.broker.commands import Command, checked, redis_command
from chronosd.broker.connection.sync_connection import SyncConnection
from chronosd.broker.connection.sync_runner import SyncRunner
from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.broker.tasks import consume, enqueue
from chronosd.errors import BrokerRefused, BrokerUnavailable, ErrorClass
from tests.support.processes import paused
from tests.support.queues.bench import Bench
from tests.support.servers.proxy import Mode, Proxy
from tests.support.waiting import DEADLINE_S, LONG_S, ends_at_deadline, wait_until


@pytest.fixture
def proxied(proxy: Proxy, bench: Bench) -> Bench:
    """The queue as seen through a relay that can be made hostile."""
    runner = SyncRunner(proxy.url_of(db=7), timeout_s=LONG_S)
    return Bench(bench.redis, runner, bench.namespace.prefix)


@pytest.mark.parametrize("mode", ["mute", "drip", "swallow"])
@pytest.mark.parametrize("connected", [True, False], ids=["connected", "not connected"])
def test_one_deadline_holds_for_the_whole_call(
    proxied: Bench, proxy: Proxy, mode: Mode, connected: bool
) -> None:
    if connected:
        proxied.runner.run(redis_command("PING"), timeout_s=LONG_S)
    proxy.mode, proxied.runner.timeout_s = mode, DEADLINE_S
    with ends_at_deadline(), pytest.raises(BrokerUnavailable, match="timed out") as caught:
        proxied.runner.run_many([redis_command("PING")] * 20)
    assert caught.value.trouble is ErrorClass.RECONNECT
    proxy.mode = "pass"
    assert proxied.runner.run(redis_command("PING"), timeout_s=LONG_S) == b"PONG"


def test_a_deadline_may_be_given_with_the_call(proxied: Bench, proxy: Proxy) -> None:
    proxy.mode = "mute"
    with ends_at_deadline(), pytest.raises(BrokerUnavailable):
        proxied.runner.run(redis_command("PING"), timeout_s=DEADLINE_S)
    proxy.mode = "pass"
    wait_until(lambda: proxied.runner.run(redis_command("PING"), timeout_s=LONG_S))


@pytest.mark.parametrize("mode", ["reset", "refuse"])
def test_a_server_that_refuses_is_told_at_once(proxied: Bench, proxy: Proxy, mode: Mode) -> None:
    proxied.run(redis_command("PING"))
    proxy.mode = mode
    with pytest.raises(BrokerUnavailable) as caught:
        proxied.runner.run(redis_command("PING"), timeout_s=LONG_S)
    assert caught.value.trouble is ErrorClass.RECONNECT
    proxy.mode = "pass"
    assert proxied.run(redis_command("PING")) == b"PONG"


def test_a_call_that_could_not_connect_leaves_nothing_in_doubt(proxied: Bench, proxy: Proxy) -> None:
    proxy.mode = "refuse"
    with pytest.raises(BrokerUnavailable) as caught:
        proxied.run(enqueue.enqueue(proxied.queue, [proxied.new("a")]))
    assert not caught.value.maybe_enqueued


def test_a_call_whose_reply_was_lost_is_in_doubt_and_its_resend_does_nothing_more(
    proxied: Bench, proxy: Proxy, bench: Bench
) -> None:
    proxied.add("first")  # the script is known
    command = enqueue.enqueue(proxied.queue, [proxied.new("a")])
    proxy.mode = "swallow"
    with pytest.raises(BrokerUnavailable) as caught:
        proxied.runner.run(command, timeout_s=DEADLINE_S)
    assert caught.value.maybe_enqueued
    proxy.mode = "pass"
    wait_until(lambda: bench.look().waiting == ["first", "a"])
    assert proxied.run(command) == ["pending"]
    bench.look().check()


def counting(bench: Bench, *, repeatable: bool) -> Command[int]:
    return redis_command("INCR", f"{bench.namespace.prefix}:count", repeatable=repeatable)


@pytest.mark.parametrize("repeatable", [True, False])
def test_a_connection_that_was_closed_while_it_lay_idle_is_replaced_before_anything_is_sent(
    bench: Bench, repeatable: bool
) -> None:
    assert bench.run(counting(bench, repeatable=repeatable)) == 1
    bench.runner._idle._stack[-1][0]._socket.shutdown(2)
    assert bench.run(counting(bench, repeatable=repeatable)) == 2


class _Blind:
    """A connection whose end is not noticed before it is written to, as over a network."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(SyncConnection, "is_closed", lambda connection: False)


def test_only_what_may_be_repeated_is_sent_again_over_a_new_connection(
    proxied: Bench, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    _Blind(monkeypatch)
    for repeatable in (True, False):
        proxied.run(redis_command("PING"))
        proxy.mode = "reset"
        proxy.mode = "pass"
        if repeatable:
            assert proxied.run(counting(proxied, repeatable=True)) == 1
        else:
            with pytest.raises(BrokerUnavailable):
                proxied.run(counting(proxied, repeatable=False))
    assert proxied.redis.get(f"{proxied.namespace.prefix}:count") == b"1"
    proxied.run(redis_command("PING"))
    proxy.mode = "reset"
    proxy.mode = "pass"
    with pytest.raises(BrokerUnavailable):
        proxied.runner.run_many([redis_command("PING"), counting(proxied, repeatable=False)])


def test_a_resend_that_cannot_connect_keeps_the_doubt_of_the_first_sending(
    proxied: Bench, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    _Blind(monkeypatch)
    proxied.run(redis_command("PING"))
    proxy.mode = "refuse"
    with pytest.raises(BrokerUnavailable) as caught:
        proxied.run(redis_command("PING"))
    assert caught.value.maybe_enqueued


def test_fetches_and_claims_are_never_repeated(bench: Bench) -> None:
    assert not consume.fetch(bench.queue, "c1", 1).repeatable
    assert not consume.block([bench.queue], "c1", 1).repeatable
    assert enqueue.enqueue(bench.queue, [bench.new("a")]).repeatable


def test_a_paused_server_costs_its_deadline_and_no_more(
    fresh_bench: Bench, fresh_server: EmbeddedServer
) -> None:
    fresh_bench.run(redis_command("PING"))
    assert fresh_server.pid is not None
    with paused(fresh_server.pid), ends_at_deadline(), pytest.raises(BrokerUnavailable, match="timed out"):
        fresh_bench.runner.run(redis_command("PING"), timeout_s=DEADLINE_S)
    assert fresh_bench.run(redis_command("PING")) == b"PONG"


def test_after_a_restart_of_the_server_the_next_call_works(
    fresh_bench: Bench, fresh_server: EmbeddedServer
) -> None:
    fresh_bench.add("a")
    fresh_server.kill()
    with pytest.raises(BrokerUnavailable):
        fresh_bench.run(redis_command("PING"))
    fresh_server.start()
    fresh_bench.group()
    assert [run.task_id for run in fresh_bench.fetch()] == ["a"]


def test_results_and_errors_come_in_the_order_of_the_commands(bench: Bench) -> None:
    bench.redis.set(f"{bench.namespace.prefix}:text", "x")
    commands = [redis_command("ECHO", str(i)) for i in range(3000)]
    commands[1500] = redis_command("INCR", f"{bench.namespace.prefix}:text")
    results = bench.runner.run_many(commands)
    assert isinstance(results.pop(1500), BrokerRefused)
    assert results == [str(i).encode() for i in range(3000) if i != 1500]
    assert bench.runner.run_many([]) == []


def test_errors_are_raised_where_one_result_is_wanted() -> None:
    error = BrokerRefused("x")
    with pytest.raises(BrokerRefused):
        checked([1, error, 2])
    assert checked([1, 2]) == [1, 2]


def test_a_procedure_is_driven_to_its_end_and_is_sent_errors_as_results(bench: Bench) -> None:
    def steps() -> Any:
        first = yield [redis_command("ECHO", "a"), redis_command("NOSUCHCOMMAND")]
        second = yield [redis_command("ECHO", "b")]
        return first, second

    first, second = bench.runner.drive(steps())
    assert first[0] == b"a"
    assert isinstance(first[1], BrokerRefused)
    assert second == [b"b"]


def test_a_stream_of_commands_is_answered_in_order_while_it_is_made(bench: Bench) -> None:
    made: list[int] = []

    def commands() -> Any:
        for i in range(50):
            made.append(i)
            yield redis_command("ECHO", str(i))

    seen = 0
    for result in bench.runner.stream(commands()):
        assert result == str(seen).encode()
        assert len(made) <= seen + 2
        seen += 1
    assert seen == 50


def test_a_connection_over_which_more_came_than_was_asked_is_not_used_again(bench: Bench) -> None:
    """Each call would have had the answer to the one before it, for ever."""
    assert bench.run(redis_command("SUBSCRIBE", "a", "b")) == [b"subscribe", b"a", 1]
    assert [bench.run(redis_command("ECHO", str(i))) for i in range(3)] == [b"0", b"1", b"2"]


def test_threads_share_a_runner_and_each_gets_its_own_answers(bench: Bench) -> None:
    def work(name: int) -> None:
        for i in range(100):
            words = [f"{name}-{i}-{k}" for k in range(5)]
            assert bench.runner.run_many([redis_command("ECHO", w) for w in words]) == [
                w.encode() for w in words
            ]

    with ThreadPoolExecutor(16) as pool:
        list(pool.map(work, range(16)))
    assert 1 <= len(bench.runner._idle) <= 8


def test_a_thread_that_is_interrupted_in_a_call_leaves_no_reply_for_the_next_one(bench: Bench) -> None:
    class Interrupted(BaseException):
        pass

    def reply_then_interrupt(reply: Any) -> Any:
        raise Interrupted

    with pytest.raises(Interrupted):
        bench.run(redis_command("ECHO", "mine", parse=reply_then_interrupt))
    assert bench.run(redis_command("ECHO", "next")) == b"next"


INTERRUPTED = """
import signal, sys
from chronosd.broker.commands import call, redis_command
from chronosd.broker.connection.sync_runner import SyncRunner

runner, numbers = SyncRunner(sys.argv[1], timeout_s=60), [*range(50_000), 0.5]
command = redis_command("EXISTS", *numbers)
assert runner.run(command) == 0
interrupts = 0

def interrupt(*_):
    global interrupts
    interrupts += 1
    raise KeyboardInterrupt

signal.signal(signal.SIGALRM, interrupt)
for earlier in range(20):
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.002)
        while interrupts == earlier:  # Python discards an interrupt that arrives in a finalizer
            %s
    except KeyboardInterrupt:
        pass
"""


@pytest.mark.parametrize("statement", ["runner.run(command)", "call('enqueue', (), numbers)"])
def test_ctrl_c_while_numbers_are_packed_does_not_crash_the_process(bench_url: str, statement: str) -> None:
    program = [sys.executable, "-c", INTERRUPTED % statement, bench_url]
    done = subprocess.run(program, capture_output=True, text=True, timeout=LONG_S)
    assert done.returncode == 0, done.stderr


def test_a_child_after_fork_never_uses_or_ends_its_parents_connections(bench: Bench) -> None:
    bench.run(redis_command("PING"))
    number = bench.run(redis_command("CLIENT", "ID"))
    readers, writers = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            ok = all(bench.run(redis_command("ECHO", f"c{i}")) == f"c{i}".encode() for i in range(100))
            mine = bench.run(redis_command("CLIENT", "ID"))
            bench.runner.close()
            os.write(writers, b"ok" if ok and mine != number else b"no")
        finally:
            os._exit(0)
    for i in itertools.count():
        assert bench.run(redis_command("ECHO", f"p{i}")) == f"p{i}".encode()
        if os.waitpid(child, os.WNOHANG)[0]:
            break
    os.close(writers)
    assert os.read(readers, 10) == b"ok"
    os.close(readers)
    assert bench.run(redis_command("CLIENT", "ID")) == number


def test_a_closed_connection_frees_its_buffers_without_a_garbage_collection(runner: SyncRunner) -> None:
    runner.run(redis_command("PING"))
    kept = []  # as the tracebacks of errors do
    tracemalloc.start()
    try:
        for _ in range(20):
            kept.append(runner.open_connection("test", LONG_S))
            kept[-1].close()
        assert tracemalloc.get_traced_memory()[0] / len(kept) < 30_000
    finally:
        tracemalloc.stop()


def test_a_closed_runner_can_be_used_again_and_leaves_no_descriptor(bench_url: str) -> None:
    gc.collect()  # what earlier tests left to it must not go in the middle
    before = len(os.listdir("/proc/self/fd"))
    runner = SyncRunner(bench_url, timeout_s=LONG_S)
    barrier = threading.Barrier(8)

    def work() -> None:
        barrier.wait()
        runner.run(redis_command("PING"))

    threads = [threading.Thread(target=work) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    runner.close()
    assert len(os.listdir("/proc/self/fd")) == before
    assert runner.run(redis_command("PING")) == b"PONG"
    runner.close()
    assert len(os.listdir("/proc/self/fd")) == before
