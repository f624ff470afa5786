"""Names of servers, with a name service that lies down: what was once found is not forgotten."""

import asyncio
import contextlib
import socket
import threading
import time
import uuid
from collections.abc import Iterator
from typing import Any

import pytest

from chronosd.broker.commands import redis_command
from chronosd.broker.connection import addresses
from chronosd.broker.connection.async_runner import AsyncRunner
from chronosd.broker.connection.probe import probe
from chronosd.broker.connection.sync_runner import SyncRunner
from chronosd.errors import BrokerUnavailable
from tests.support.servers.proxy import Proxy
from tests.support.waiting import LONG_S, PROMPT_S, TOLERANCE


class NameService:
    """Answers for one name of the test's own; every other goes to the system."""

    def __init__(self, ask: Any) -> None:
        self.name = f"redis-{uuid.uuid4().hex[:8]}.invalid"
        self.leads_to = "127.0.0.1"
        self.mode = "answer"
        self.asked = 0
        self.end = threading.Event()
        self._ask = ask

    def getaddrinfo(self, host: str, *args: Any, **options: Any) -> Any:
        if host != self.name:
            return self._ask(host, *args, **options)
        self.asked += 1
        if self.mode == "hang":
            self.end.wait(LONG_S)
        if self.mode != "answer":
            raise socket.gaierror(socket.EAI_AGAIN, "temporary failure")
        return [row for one in self.leads_to.split() for row in self._ask(one, *args, **options)]


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameService]:
    service = NameService(socket.getaddrinfo)
    monkeypatch.setattr(socket, "getaddrinfo", service.getaddrinfo)
    yield service
    service.end.set()


PING = redis_command("PING")


def address_of(resolved_address: addresses.ResolvedAddress | None) -> str:
    assert resolved_address is not None
    return resolved_address.address


@pytest.fixture
def silent(proxy: Proxy) -> Iterator[str]:
    """An address where connecting never ends, as behind a firewall that drops packets."""
    port = int(proxy.url.rpartition(":")[2].partition("/")[0])
    with socket.create_server(("127.0.0.2", port), backlog=0), contextlib.ExitStack() as stack:
        for _ in range(4):  # nobody accepts them, so the queue is full
            filler = stack.enter_context(socket.socket())
            filler.setblocking(False)
            filler.connect_ex(("127.0.0.2", port))
        yield "127.0.0.2"


def test_an_address_that_is_silent_leaves_time_for_the_next_one(
    names: NameService, proxy: Proxy, silent: str
) -> None:
    """The first address had all the time: a name with a dead host behind it was never connected to."""
    names.leads_to = f"{silent} 127.0.0.1"
    url = proxy.url.replace("127.0.0.1", names.name)

    async def main() -> None:
        runner = AsyncRunner(url, timeout_s=4.0)
        assert await runner.run(PING) == b"PONG"
        await runner.aclose()

    asyncio.run(main())
    assert address_of(probe(url, None, 4.0)) == "127.0.0.1"
    runner = SyncRunner(url, timeout_s=4.0)
    assert runner.run(PING) == b"PONG"
    runner.close()


def test_a_silent_address_gets_only_its_share_of_the_callers_patience(
    names: NameService, proxy: Proxy, silent: str
) -> None:
    """A cluster's runner gives up on a node long before the deadline of its call."""
    names.leads_to = f"{silent} 127.0.0.1"

    async def main() -> None:
        runner = AsyncRunner(proxy.url.replace("127.0.0.1", names.name), timeout_s=LONG_S)
        async with asyncio.timeout(PROMPT_S):
            await runner.connected(asyncio.get_running_loop().time() + 3600, stall_timeout_s=0.1)
        assert runner.is_connected
        await runner.aclose()

    asyncio.run(main())


@pytest.mark.parametrize("mode", ["fail", "hang"])
def test_a_worker_reconnects_while_the_name_service_is_down(
    names: NameService, proxy: Proxy, mode: str
) -> None:
    """The name had been looked up anew for each connection: one reset, and a daemon beside a healthy Redis
    did nothing until the name service was back."""

    async def main() -> None:
        runners = [
            AsyncRunner(proxy.url.replace("127.0.0.1", names.name), timeout_s=LONG_S) for _ in range(3)
        ]
        for runner in runners:
            await runner.run(PING)
        names.mode, names.asked = mode, 0
        for _ in range(2):
            proxy.mode = "reset"
            proxy.mode = "pass"
            began_at = time.monotonic()
            answers = await asyncio.gather(*(runner.run(PING) for runner in runners))
            assert answers == [b"PONG"] * 3
            assert time.monotonic() - began_at < TOLERANCE * addresses.LOOKUP_S
        if mode == "hang":
            assert names.asked == 1, "each hung look-up holds a thread that others need"
        names.end.set()
        for runner in runners:
            await runner.aclose()

    asyncio.run(main())


def test_a_name_that_leads_elsewhere_is_followed(names: NameService) -> None:
    async def main() -> None:
        assert await addresses.resolve(names.name, 1) == ["127.0.0.1"]
        names.leads_to = "127.0.0.2"
        assert await addresses.resolve(names.name, 1) == ["127.0.0.2"]
        names.mode = "fail"
        assert await addresses.resolve(names.name, 1) == ["127.0.0.2"]

    asyncio.run(main())
    assert addresses.look_up(names.name, 1, 10) == ["127.0.0.2"]


def test_a_name_never_found_is_an_error_in_one_line(names: NameService, proxy: Proxy) -> None:
    names.mode = "fail"
    url = proxy.url.replace("127.0.0.1", names.name)

    async def main() -> None:
        with pytest.raises(BrokerUnavailable, match=names.name):
            await AsyncRunner(url, timeout_s=LONG_S).run(PING)

    asyncio.run(main())
    with pytest.raises(BrokerUnavailable, match=names.name):
        probe(url, None, 2.0)


@pytest.mark.parametrize("mode", ["fail", "hang"])
def test_a_probe_goes_where_the_name_last_led(names: NameService, proxy: Proxy, mode: str) -> None:
    url = proxy.url.replace("127.0.0.1", names.name)
    resolved_address = probe(url, None, 2.0)
    assert address_of(resolved_address) == "127.0.0.1"
    # what the supervisor does with it
    runner = SyncRunner(url, resolved_address=resolved_address, timeout_s=LONG_S)
    assert runner.run(PING) == b"PONG"
    runner.close()
    names.mode = mode
    assert probe(url, None, 2.0) == resolved_address


def test_a_name_service_that_hangs_costs_a_blocking_caller_its_timeout(
    names: NameService, proxy: Proxy
) -> None:
    """A look-up knows no timeout: enqueueing hung for as long as the name service did."""
    url = proxy.url.replace("127.0.0.1", names.name)
    names.mode = "hang"
    for _ in range(2):
        with pytest.raises(BrokerUnavailable, match="timed out"):
            SyncRunner(url, timeout_s=0.1).run(PING)
    assert names.asked == 1, "each hung look-up has a thread"
    assert not names.end.is_set()
