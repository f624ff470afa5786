"""Threads share a bounded number of connections, and surplus connections are closed."""

import asyncio
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import uvloop

from chronosd import AsyncClient, BrokerUnavailable, Client
from chronosd.broker.commands import redis_command
from chronosd.broker.connection import pool
from chronosd.broker.connection.sync_runner import SyncRunner
from chronosd.config.redis_url import url_warnings
from tests.support.servers.plain_client import connect
from tests.support.waiting import LONG_S, wait_until


def opened(redis):
    return redis.info("stats")["total_connections_received"]


def in_threads(count, call):
    with ThreadPoolExecutor(count) as threads:
        return list(threads.map(call, range(count)))


@pytest.mark.parametrize(("option", "limit"), [("", 8), ("?max_connections=2", 2)])
def test_threads_share_the_limit_and_surplus_connections_are_closed(fresh_server, monkeypatch, option, limit):
    monkeypatch.setattr(pool, "IDLE_S", 2.0)
    runner = SyncRunner(fresh_server.url + option, timeout_s=LONG_S)
    with connect(fresh_server.url) as redis, ThreadPoolExecutor(30) as threads:
        before = opened(redis)
        calls = [threads.submit(runner.run, redis_command("BLPOP", "list", 0)) for _ in range(30)]
        wait_until(lambda: len(runner._semaphore._waiters) == 30 - limit)
        wait_until(lambda: redis.info("clients")["blocked_clients"] == limit)
        assert opened(redis) - before == limit
        redis.rpush("list", *range(30))
        assert sorted(int(call.result()[1]) for call in calls) == list(range(30))
        wait_until(lambda: redis.info("clients")["connected_clients"] == 2)
    runner.close()


def test_waiting_behind_calls_that_are_answered_is_no_timeout():
    turns, timeout_s = pool.FairSemaphore(1), 0.05
    turns.acquire(timeout_s)
    turns.answered_at = time.monotonic() + 3600  # as if replies kept arriving
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(turns.acquire, timeout_s)
        wait_until(lambda: turns._waiters)
        late_at = time.monotonic() + 4 * timeout_s
        wait_until(lambda: time.monotonic() > late_at)
        turns.release()
        assert waiting.result() == turns.answered_at + timeout_s


def test_a_call_that_gets_no_turn_from_a_silent_server_fails_without_doubt(fresh_server):
    runner = SyncRunner(fresh_server.url, max_connections=1, timeout_s=LONG_S)
    with connect(fresh_server.url) as redis, ThreadPoolExecutor(1) as threads:
        held = threads.submit(runner.run, redis_command("BLPOP", "list", 0))
        wait_until(lambda: redis.info("clients")["blocked_clients"])
        with pytest.raises(BrokerUnavailable, match="timed out") as caught:
            runner.run(redis_command("PING"), timeout_s=0.05)
        assert isinstance(caught.value.__cause__, TimeoutError), "a cluster runner recognizes a stall by it"
        assert not caught.value.maybe_enqueued
        redis.rpush("list", "x")
        held.result()
    assert runner.run(redis_command("PING")) == b"PONG"
    runner.close()


def test_a_signal_handler_can_make_a_call_while_its_thread_waits_for_a_turn(fresh_server):
    runner = SyncRunner(fresh_server.url, max_connections=1, timeout_s=LONG_S)
    handled = []

    def handle(*_):
        if not handled:
            handled.append(True)
            runner.run(redis_command("RPUSH", "list", "x"))

    def interrupt_the_wait():
        wait_until(lambda: runner._semaphore._waiters)
        # repeated: a signal that arrives just before the thread blocks does not wake it
        wait_until(lambda: handled or signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1))

    previous = signal.signal(signal.SIGUSR1, handle)
    try:
        with connect(fresh_server.url) as redis, ThreadPoolExecutor(2) as threads:
            threads.submit(runner.run, redis_command("BLPOP", "list", 0), timeout_s=LONG_S)
            wait_until(lambda: redis.info("clients")["blocked_clients"])
            threads.submit(interrupt_the_wait)
            assert runner.run(redis_command("PING")) == b"PONG"
    finally:
        signal.signal(signal.SIGUSR1, previous)
    runner.close()


def test_enqueue_many_in_many_threads_works_with_one_connection(bench, bench_url, namespace):
    """Each also needs a connection while it streams: to register its queue, and for its generator's call."""

    def tasks():
        yield from [("k", {}, {"queue": "q"})] * 5100
        client.enqueue("k", queue="q")

    with Client(f"{bench_url}&max_connections=1", namespace=namespace, timeout=LONG_S) as client:
        in_threads(3, lambda _: client.enqueue_many(tasks()))
    assert bench.redis.xlen(bench.queue.stream) == 3 * 5101


def test_a_forked_child_does_not_wait_for_the_threads_of_its_parent(fresh_server):
    runner = SyncRunner(fresh_server.url, max_connections=1, timeout_s=LONG_S)
    with connect(fresh_server.url) as redis, ThreadPoolExecutor(1) as threads:
        held = threads.submit(runner.run, redis_command("BLPOP", "list", 0), timeout_s=LONG_S)
        wait_until(lambda: redis.info("clients")["blocked_clients"])
        if (pid := os.fork()) == 0:
            try:
                runner.run(redis_command("RPUSH", "list", "child"))
            finally:
                os._exit(0)
        os.waitpid(pid, 0)
        redis.rpush("list", "parent")
        assert held.result()[1] == b"child"
    runner.close()


def test_a_program_with_one_thread_gets_no_timer_thread(bench_url, namespace, bench):
    before = set(threading.enumerate())
    with Client(bench_url, namespace=namespace, timeout=LONG_S) as client:
        client.enqueue_many([("k", {}, {"queue": "q"})] * 1000 + [("k", {}, {"queue": "other"})] * 500)
        assert len(client.core.dispatcher.runner._idle) == 2
        assert set(threading.enumerate()) <= before


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_an_async_client_reports_that_the_server_is_full(fresh_server, run):
    async def status(url):
        async with AsyncClient(url, timeout=LONG_S) as client:
            await client.cancel("missing", "default")

    with connect(fresh_server.url) as redis:
        redis.config_set("maxclients", 1)
        for _ in range(50):  # it may close before or after the greeting is written
            with pytest.raises(BrokerUnavailable, match="max number of clients reached; raise the"):
                run(status(fresh_server.url))


def test_a_limit_that_cannot_be_read_is_only_warned_of():
    assert url_warnings("redis://h?max_connections=0") == [
        "option 'max_connections' has no effect: expected a positive integer"
    ]
    assert url_warnings("redis://h?max_connections=3") == []
