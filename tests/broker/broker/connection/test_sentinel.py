"""``redis+sentinel://``: the server is where the sentinels say, also after a failover."""

import asyncio
import socket
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from time import monotonic
from typing import Any

import pytest

from chronosd import AsyncClient, BrokerRefused, BrokerUnavailable, Client, Inspector
from chronosd.broker.commands import redis_command
from chronosd.broker.connection.async_runner import AsyncRunner
from chronosd.broker.connection.probe import probe
from chronosd.broker.connection.sentinel import PrimaryTracker
from chronosd.broker.connection.sync_runner import SyncRunner
from chronosd.broker.connection.target import parse
from tests.support.processes import OF_THE_SESSION, paused
from tests.support.servers.plain_client import connect
from tests.support.servers.proxy import Proxy
from tests.support.servers.sentinels import SERVICE, USER, Sentinels
from tests.support.waiting import LONG_S, wait_until

PASSWORD = "s&nt/nel"


@pytest.fixture(scope="module")
def sentinels(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sentinels]:
    """Sentinels with a password."""
    with Sentinels(tmp_path_factory.mktemp("sentinels"), password=PASSWORD) as running:
        OF_THE_SESSION.update(running.pids)
        yield running
        OF_THE_SESSION.difference_update(running.pids)


@pytest.fixture
def password_file(tmp_path: Path) -> Path:
    file = tmp_path / "sentinel-password"
    file.write_text(PASSWORD + "\n")
    return file


def port_of(url: str, *, asynchronous: bool) -> int:
    """The port of the server that a runner reaches."""
    command = redis_command("CONFIG", "GET", "port", parse=lambda reply: int(reply[1]))

    async def main() -> int:
        runner = AsyncRunner(url, timeout_s=LONG_S)
        try:
            return await runner.run(command)
        finally:
            await runner.aclose()

    if asynchronous:
        return asyncio.run(main())
    runner = SyncRunner(url, timeout_s=LONG_S)
    try:
        return runner.run(command)
    finally:
        runner.close()


both = pytest.mark.parametrize("asynchronous", [False, True], ids=["sync", "async"])


@both
def test_the_server_is_where_the_sentinels_say(
    sentinels: Sentinels, asynchronous: bool, password_file: Path
) -> None:
    password = "sentinel_password=s%26nt%2Fnel"
    user = f"sentinel_username={USER}&{password}"
    for option in (password, user, f"sentinel_password_file={password_file}"):
        assert port_of(f"{sentinels.url}?{option}", asynchronous=asynchronous) == sentinels.primary


@both
def test_a_sentinel_that_is_silent_or_gone_does_not_matter(
    sentinels: Sentinels, asynchronous: bool, password_file: Path
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent, socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        hosts = ",".join(f"127.0.0.1:{one.getsockname()[1]}" for one in (silent, unused))
        url = f"redis+sentinel://{hosts},{sentinels.hosts}/{SERVICE}?sentinel_password_file={password_file}"
        assert port_of(url, asynchronous=asynchronous) == sentinels.primary


@both
@pytest.mark.parametrize(
    ("service", "options", "error"),
    [
        ("mail", "sentinel_password=s%26nt%2Fnel", "the sentinels do not monitor a master named 'mail'"),
        (SERVICE, "", "cannot query sentinel 127.0.0.1:[0-9]+: NOAUTH .*sentinel_password_file"),
        (SERVICE, "sentinel_password=x", "cannot query sentinel 127.0.0.1:[0-9]+: WRONGPASS"),
        (
            SERVICE,
            "sentinel_password_file=/nowhere",
            "cannot query sentinel .*: cannot read /nowhere: No such",
        ),
    ],
)
def test_what_the_sentinels_refuse_is_told_in_one_line(
    sentinels: Sentinels, asynchronous: bool, service: str, options: str, error: str
) -> None:
    url = f"redis+sentinel://{sentinels.hosts}/{service}?{options}"
    with pytest.raises(BrokerUnavailable, match=error) as caught:
        port_of(url, asynchronous=asynchronous)
    assert "\n" not in str(caught.value)
    assert not caught.value.maybe_enqueued
    with pytest.raises(BrokerUnavailable, match=error):
        probe(url, None, 2.0)


def test_the_last_sentinel_has_time_to_open_its_connection(sentinels: Sentinels, password_file: Path) -> None:
    *near, far = sentinels.hosts.split(",")
    with Proxy(f"redis://{far}", "delay") as proxy:
        proxy.delay_s = 0.06  # for the login, and again for the question
        hosts = ",".join([*near, f"127.0.0.1:{proxy.port}"])
        url = f"redis+sentinel://{hosts}/{SERVICE}?sentinel_password_file={password_file}"

        def hears_all() -> bool:
            with closing(PrimaryTracker(SyncRunner(url, timeout_s=LONG_S).target.service)) as tracker:
                opinions, _ = tracker._collect(tracker._sentinels, time.monotonic() + LONG_S)
                return len(opinions) == len(near) + 1

        wait_until(hears_all, what="the opinion of the distant sentinel")


def test_without_any_sentinel_a_call_fails_at_once() -> None:
    with (
        socket.socket() as unused,
        Client("redis+sentinel://127.0.0.1:1,[::1]:1/tasks", timeout=LONG_S) as client,
    ):
        unused.bind(("127.0.0.1", 0))
        with pytest.raises(
            BrokerUnavailable, match=r"no answer from the sentinels 127.0.0.1:1, ::1:1: Connection"
        ):
            client.enqueue("k", {})


def test_a_call_during_a_failover_waits_for_its_end(tmp_path: Path) -> None:
    """Also one of a client that was never connected. The supervisor's runner goes where the probe was."""
    with Sentinels(tmp_path) as sentinels, Client(sentinels.url, timeout=LONG_S) as old:
        old.enqueue("k", {})
        resolved_address = probe(sentinels.url, None, 5)
        assert resolved_address is not None
        first = sentinels.primary
        assert resolved_address.port == first
        supervisor = SyncRunner(sentinels.url, resolved_address=resolved_address, timeout_s=LONG_S)
        assert supervisor.run(redis_command("PING")) == b"PONG"

        sentinels.servers[first].kill()
        with pytest.raises(BrokerUnavailable, match=f"no answer from Redis at 127.0.0.1:{first}: "):
            supervisor.run(redis_command("PING"))
        with Client(sentinels.url, timeout=LONG_S) as new:
            new.enqueue("k", {})
        old.enqueue("k", {})
        wait_until(lambda: sentinels.primary != first, what="another primary")
        assert repr(old).startswith(f"Client('{SERVICE} (127.0.0.1:{sentinels.primary})'")


def test_the_replica_that_takes_over_is_found_before_the_failover_has_ended(tmp_path: Path) -> None:
    """Clients stood still for a second longer than the servers, until the sentinels named the new one.

    Here the replica refuses to become a primary, so the failover goes on. Only the last sentinel knows of it.
    """
    with Sentinels(tmp_path) as sentinels:
        primary, replica = sentinels.servers
        service = parse(sentinels.url).service
        assert service is not None
        tracker = PrimaryTracker(service)
        assert tracker.primary(monotonic() + 5) == ("127.0.0.1", primary)
        with connect(f"redis://127.0.0.1:{replica}") as redis:
            redis.execute_command("ACL SETUSER", "default", "-replicaof", "-slaveof")
        sentinels.begin_failover(sentinel=-1)
        wait_until(lambda: tracker.primary(monotonic() + 5)[1] == replica, what="the replica")
        assert sentinels.primary == primary
        for asynchronous in (False, True):  # it is not used before it has its new role
            with pytest.raises(BrokerUnavailable, match="the sentinels report a replica as the primary"):
                port_of(sentinels.url, asynchronous=asynchronous)


def test_the_supervisor_does_not_reconnect_to_a_server_that_may_have_been_replaced(
    sentinels: Sentinels,
) -> None:
    """After a failover it waited a second for the old server, which was paused. It has to ask where to go."""
    url = f"{sentinels.url}?sentinel_password=s%26nt%2Fnel"
    supervisor = SyncRunner(url, resolved_address=probe(url, None, 5), timeout_s=LONG_S)
    assert supervisor.run(redis_command("PING")) == b"PONG"
    with connect(f"redis://127.0.0.1:{sentinels.primary}") as redis:
        redis.execute_command("CLIENT KILL", "TYPE", "normal")
    with pytest.raises(BrokerUnavailable, match="connection closed by server"):
        supervisor.run(redis_command("PING"))


def test_open_connections_leave_the_old_primary_although_it_still_accepts_writes(tmp_path: Path) -> None:
    port = redis_command("CONFIG", "GET", "port", parse=lambda reply: int(reply[1]))
    with Sentinels(tmp_path) as sentinels, asyncio.Runner() as loop:
        old, new = sentinels.servers
        with connect(sentinels.servers[old].url) as redis:  # the sentinels cannot demote it
            redis.execute_command("ACL SETUSER", "default", "-replicaof", "-slaveof")
        blocking, overlapping = (
            SyncRunner(sentinels.url, timeout_s=LONG_S),
            AsyncRunner(sentinels.url, timeout_s=LONG_S),
        )
        stream = blocking.stream([port] * 3)
        assert {next(stream), blocking.run(port), loop.run(overlapping.run(port))} == {old}
        sentinels.begin_failover()
        wait_until(lambda: sentinels.agree_on(new), what="the new primary")
        wait_until(lambda: blocking.run(port) == new, what="the switch of the pool")
        wait_until(lambda: loop.run(overlapping.run(port)) == new, what="the switch of the connection")
        with pytest.raises(BrokerUnavailable, match="the primary has changed"):
            next(stream)

        # a stale sentinel that is asked first, and whose server calls itself a primary
        with Sentinels(tmp_path / "stale") as stale:
            url = f"redis+sentinel://127.0.0.1:{stale.ports[0]},{sentinels.hosts}/{SERVICE}"
            assert port_of(url, asynchronous=False) == port_of(url, asynchronous=True) == new
            tracker = PrimaryTracker(parse(url).service)
            assert tracker.primary(monotonic() + 20)[1] == new
            tracker.forget()  # as after a lost connection
            with (
                paused(*sentinels.pids - {server.pid for server in sentinels.servers.values()}),
                pytest.raises(BrokerUnavailable),
            ):
                tracker.primary(monotonic() + 1)

        # without any sentinel, the primary is kept
        assert blocking.run(port) == new
        with paused(*sentinels.pids - {server.pid for server in sentinels.servers.values()}):
            wait_until(lambda: blocking._tracker.recent is None, what="an old answer")
            assert blocking.run(port) == new
        blocking.close()
        loop.run(overlapping.aclose())


def test_calls_that_wait_for_a_frozen_primary_move_to_the_new_one(tmp_path: Path) -> None:
    async def main(sentinels: Sentinels, client: Client) -> None:
        async with AsyncClient(sentinels.url, timeout=90) as other:
            await asyncio.gather(other.enqueue("k"), asyncio.to_thread(client.enqueue, "k"))
            with paused(sentinels.servers[sentinels.primary].pid):
                tasks = await asyncio.gather(other.enqueue("k"), asyncio.to_thread(client.enqueue, "k"))
                assert [task.state.label for task in tasks] == ["pending"] * 2

    with Sentinels(tmp_path) as sentinels, Client(sentinels.url, timeout=90) as client:
        asyncio.run(main(sentinels, client))


def test_the_option_db_applies_and_doctor_finds_tasks_in_database_0(
    sentinels: Sentinels, namespace: str
) -> None:
    url = f"{sentinels.url}?sentinel_password=s%26nt%2Fnel"
    with Inspector(f"{url}&db=3", namespace=namespace, timeout=LONG_S) as inspector:
        for option, is_found in (("&db=3", False), ("", True)):
            with Client(url + option, namespace=namespace, timeout=LONG_S) as client:
                client.enqueue("k", delay="1h")
            codes = [finding.code for finding in inspector.examine().findings]
            assert ("tasks-in-database-0" in codes) is is_found


@both
def test_a_server_in_place_of_a_sentinel_is_named_and_the_reverse(
    sentinels: Sentinels, asynchronous: bool
) -> None:
    with pytest.raises(BrokerUnavailable, match="is not a sentinel; use redis://"):
        port_of(f"redis+sentinel://127.0.0.1:{sentinels.primary}/{SERVICE}", asynchronous=asynchronous)
    with pytest.raises(BrokerRefused, match="the server is a sentinel"):
        port_of(f"redis://:s%26nt%2Fnel@127.0.0.1:{sentinels.ports[0]}", asynchronous=asynchronous)


def options_of(url: str) -> dict[str, Any]:
    """What a URL says of the server, and of each sentinel."""
    target = parse(url, "file")
    assert target.service is not None
    sentinels = [(one.host, one.port, *one.credentials.get(1)) for one in target.service.sentinels]
    tls = {one.ssl_context() is not None for one in (target, *target.service.sentinels)}
    server = (target.service.name, target.db, *target.credentials.get(1))
    return {"server": server, "sentinels": sentinels, "tls": tls}


def test_server_and_sentinels_have_their_own_users_and_the_same_tls() -> None:
    assert options_of("redis+sentinel://a,b:1,[::2]:3/my%20master") == {
        "server": ("my master", 0, None, "file"),
        "sentinels": [("a", 26379, None, None), ("b", 1, None, None), ("::2", 3, None, None)],
        "tls": {False},
    }
    assert options_of("rediss+sentinel://me:pw@a/m/2?sentinel_username=s&sentinel_password=t") == {
        "server": ("m", 2, "me", "pw"),
        "sentinels": [("a", 26379, "s", "t")],
        "tls": {True},
    }
