"""TLS handshakes that a full server closes, or a proxy without a server."""

import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
import uvloop

from chronosd import AsyncClient, Client
from chronosd.broker.commands import redis_command
from chronosd.broker.connection import handshake
from chronosd.broker.connection.async_runner import AsyncRunner
from chronosd.broker.connection.probe import probe
from chronosd.broker.connection.sync_runner import SyncRunner
from chronosd.errors import BrokerUnavailable, ErrorClass
from tests.support.servers.plain_client import connect
from tests.support.servers.tls import TlsEnd, proxy_without_server, tls_server
from tests.support.waiting import LONG_S, promptly, wait_until

BOTH_CAUSES = "closed during the TLS handshake.*max number of clients.*proxy has no server"
PING = redis_command("PING")

every_client = pytest.mark.parametrize(
    "run", [None, asyncio.run, uvloop.run], ids=["sync", "asyncio", "uvloop"]
)


def enqueue(url, run):
    async def main():
        async with AsyncClient(url, timeout=LONG_S) as client:
            return await client.enqueue("k", {})

    if run is not None:
        return run(main())
    with Client(url, timeout=LONG_S) as client:
        return client.enqueue("k", {})


def ping(url, run):
    async def main():
        runner = AsyncRunner(url, timeout_s=LONG_S)
        try:
            return await runner.run(PING)
        finally:
            await runner.aclose()

    if run is not None:
        return run(main())
    with closing(SyncRunner(url, timeout_s=LONG_S)) as runner:
        return runner.run(PING)


@pytest.fixture
def patient(monkeypatch):
    monkeypatch.setattr(handshake, "FULL_SERVER_S", LONG_S)


@pytest.fixture
def two_addresses(monkeypatch):
    """Returns a function that gives a host name these addresses."""
    ask = socket.getaddrinfo

    def name(*addresses):
        def getaddrinfo(host, *args, **options):
            hosts = addresses if host == "two.invalid" else [host]
            return [row for one in hosts for row in ask(one, *args, **options)]

        monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
        return "two.invalid"

    return name


@pytest.mark.servers
@pytest.mark.usefixtures("patient")
@every_client
def test_a_client_waits_until_a_full_server_has_room(tmp_path, run):
    with (
        ThreadPoolExecutor(1) as pool,
        tls_server(tmp_path) as (server, url),
        connect(server.url) as redis,
    ):
        redis.config_set("maxclients", 1)
        with pytest.raises(BrokerUnavailable, match=BOTH_CAUSES):
            ping(url, run)
        enqueued = pool.submit(enqueue, url, run)
        wait_until(lambda: enqueued.done() or redis.info("stats")["rejected_connections"] > 5)
        redis.config_set("maxclients", 20)
        enqueued.result(LONG_S)
        assert redis.xlen("chronos:{default}:stream") == 1


@pytest.mark.servers
@pytest.mark.usefixtures("patient")
def test_the_threads_of_four_web_processes_share_twenty_connections(tmp_path):
    with tls_server(tmp_path) as (server, url), connect(server.url) as redis, ExitStack() as stack:
        clients = [stack.enter_context(Client(url, timeout=LONG_S)) for _ in range(4)]
        for client in clients:
            client.enqueue("k", {})
        redis.config_set("maxclients", 20)
        redis.client_pause(int(LONG_S * 1000), all=False)  # so that every thread needs a connection
        with ThreadPoolExecutor(32) as pool:
            requests = [pool.submit(clients[number % 4].enqueue, "k", {}) for number in range(300)]
            wait_until(lambda: redis.info("stats")["rejected_connections"])
            redis.client_unpause()
        assert [request.exception() for request in requests] == [None] * 300
        assert redis.xlen("chronos:{default}:stream") == 304


@pytest.mark.usefixtures("patient")
def test_a_stream_of_commands_may_be_retried_too():
    with proxy_without_server() as port, pytest.raises(BrokerUnavailable, match=BOTH_CAUSES) as caught:
        list(SyncRunner(f"rediss://127.0.0.1:{port}", timeout_s=LONG_S).stream([PING]))
    assert (caught.value.trouble, caught.value.maybe_enqueued) == (ErrorClass.RETRY, False)


@every_client
def test_a_proxy_without_a_server_does_not_cost_a_client_its_timeout(monkeypatch, run):
    monkeypatch.setattr(handshake, "FULL_SERVER_S", 0.1)
    with (
        proxy_without_server() as port,
        promptly(),
        pytest.raises(BrokerUnavailable, match=BOTH_CAUSES) as caught,
    ):
        enqueue(f"rediss://127.0.0.1:{port}", run)
    assert (caught.value.trouble, caught.value.maybe_enqueued) == (ErrorClass.RECONNECT, False)


@every_client
def test_a_host_whose_first_address_closes_handshakes_is_reached_at_the_next(redis_url, two_addresses, run):
    with TlsEnd(redis_url) as end, proxy_without_server("127.0.0.2", end.port):
        url = end.url("ssl_cert_reqs=none", host=two_addresses("127.0.0.2", "127.0.0.1"))
        assert ping(url, run) == b"PONG"
        assert probe(url, None, LONG_S).address == "127.0.0.1"


@every_client
def test_a_dead_second_address_does_not_hide_a_closed_handshake(two_addresses, run):
    with proxy_without_server() as port, pytest.raises(BrokerUnavailable, match=BOTH_CAUSES) as caught:
        ping(f"rediss://{two_addresses('127.0.0.1', '127.0.0.2')}:{port}", run)
    assert caught.value.trouble is ErrorClass.RETRY


@every_client
def test_without_tls_a_closed_connection_is_no_handshake(run):
    with proxy_without_server() as port, pytest.raises(BrokerUnavailable) as caught:
        ping(f"redis://127.0.0.1:{port}", run)
    assert "TLS" not in str(caught.value)
    assert caught.value.trouble is ErrorClass.RECONNECT
