"""New connections: users, passwords and their providers, keepalive, and errors that name their cause."""

import asyncio
import socket
import threading
import time
from contextlib import closing
from functools import partial

import pytest
from redis import CredentialProvider

from chronosd import AsyncClient, BrokerRefused, BrokerUnavailable, Inspector
from chronosd.broker.commands import redis_command
from chronosd.broker.connection.async_runner import AsyncRunner
from chronosd.broker.connection.sync_runner import SyncRunner
from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.config.redis_url import read_password
from tests.support.queues.either_client import both_clients, call
from tests.support.servers.plain_client import connect
from tests.support.waiting import LONG_S


@pytest.fixture
def guarded(fresh_server):
    """The URL of a server with passwords."""
    with connect(fresh_server.url) as redis:
        redis.execute_command("ACL SETUSER", "ada", "on", ">token", "~*", "+@all")
        redis.execute_command("ACL SETUSER", "default", "resetpass", ">secret", ">with space ")
    return fresh_server.url


class Provider(CredentialProvider):
    def get_credentials(self):
        return "ada", "token"


class AsyncProvider(CredentialProvider):
    async def get_credentials_async(self):
        return ("secret",)


async def fetch_password():
    await asyncio.sleep(0)
    return "secret"


@both_clients
def test_functions_and_providers_supply_the_login(kind, guarded):
    for password in (fetch_password, lambda: ("ada", "token"), Provider(), AsyncProvider()):
        assert call(kind(guarded, password=password)).id


@both_clients
def test_a_password_file_may_have_a_bom_and_white_space(kind, guarded, tmp_path):
    file = tmp_path / "password"
    for content in ("\ufeffsecret\r\n", "secret \n \n", "with space \n"):
        file.write_bytes(content.encode())
        assert call(kind(guarded, password=partial(read_password, file))).id


@both_clients
def test_a_missing_password_and_a_failing_function_are_named(kind, guarded):
    with pytest.raises(BrokerRefused, match=r"no password was given.*nothing was enqueued$"):
        call(kind(guarded))
    with pytest.raises(BrokerUnavailable, match="cannot get the Redis password: KeyError"):
        call(kind(guarded, password=lambda: {}["vault"]))


@both_clients
def test_a_user_without_a_password_does_not_become_the_default_user(kind, proxy, namespace):
    assert call(kind(proxy.url.replace("//", "//default@"), namespace=namespace)).id
    with pytest.raises(BrokerRefused, match="WRONGPASS"):
        call(kind(proxy.url.replace("//", "//nosuchuser@"), namespace=namespace))


def test_a_password_function_does_not_block_the_event_loop(guarded):
    async def main():
        loop, has_iterated = asyncio.get_running_loop(), threading.Event()

        def password():
            loop.call_soon_threadsafe(has_iterated.set)
            return "secret" if has_iterated.wait(LONG_S) else "blocked"

        return await AsyncClient(guarded, password=password, timeout=LONG_S).enqueue("k")

    assert asyncio.run(main()).id


@both_clients
def test_a_slow_password_function_is_not_taken_for_a_silent_node(kind, cluster, namespace):
    def password():
        time.sleep(1.1)
        return "default", "any"

    tasks = [("k", {}, {"queue": cluster.queue_on(node)}) for node in cluster.primaries]
    client = kind(cluster.url, namespace=namespace, password=password, timeout=30)
    assert len(call(client, "enqueue_many", tasks)) == 3


@both_clients
def test_too_few_replicas_are_named(kind, fresh_server):
    with connect(fresh_server.url) as redis:
        redis.config_set("min-replicas-to-write", 1)
        version = tuple(map(int, redis.info("server")["redis_version"].split(".")))
    if version <= (6, 2, 6):  # scripts ignore the setting there, as the manual says: redis/redis#10249
        assert call(kind(fresh_server.url, timeout=LONG_S)).id
        return
    with pytest.raises(BrokerUnavailable, match=r"NOREPLICAS.*min-replicas-to-write"):
        call(kind(fresh_server.url, timeout=1))


@pytest.mark.parametrize("command", ["EVALSHA", "XADD"])
def test_a_command_that_the_server_has_removed_is_named(tmp_path, command):
    with EmbeddedServer(tmp_path / "state", extra_args=["--rename-command", command, "other"]) as server:
        with pytest.raises(BrokerRefused, match="removed or renamed"):
            call(AsyncClient(server.url, timeout=LONG_S))
        with Inspector(server.url, timeout=LONG_S) as inspector:
            problems = [finding.problem for finding in inspector.examine().findings]
        assert f"the server has removed or renamed {command}" in problems


def test_connections_have_a_short_keepalive(proxy):
    def keepalive(sock):
        is_on = sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        return is_on and sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)

    async def main():
        runner = AsyncRunner(proxy.url, timeout_s=LONG_S)
        await runner.run(redis_command("PING"))
        found = keepalive(runner._connection._transport.get_extra_info("socket"))
        await runner.aclose()
        return found

    with closing(SyncRunner(proxy.url, timeout_s=LONG_S)) as runner:
        runner.run(redis_command("PING"))
        assert keepalive(runner._idle._stack[0][0]._socket) == asyncio.run(main()) == 15


def test_one_timeout_drops_the_whole_pool(proxy):
    ping = [redis_command("PING", repeatable=False)]
    with closing(SyncRunner(proxy.url, timeout_s=LONG_S)) as runner:
        for connection in [runner.begin(ping, time.monotonic() + 10) for _ in range(3)]:
            runner.finish(connection, ping)
        proxy.mode = "half-open"
        with pytest.raises(BrokerUnavailable, match="timed out"):
            runner.run_many(ping, timeout_s=0.1)
        proxy.mode = "pass"
        assert runner.run_many(ping) == [b"PONG"]
