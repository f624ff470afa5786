"""Servers that chronosd cannot work with are refused with one sentence, which says what to install."""

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from chronosd import AsyncClient, BrokerRefused, Client
from chronosd.broker.embedded import binary
from chronosd.broker.embedded.server import EmbeddedServer
from tests.support.daemons.daemon import Daemon
from tests.support.servers.plain_client import connect
from tests.support.servers.server_binaries import server_binary
from tests.support.waiting import LONG_S, wait_until

pytestmark = pytest.mark.servers

OLD = "Redis 6.0.16 is too old; install Redis 6.2 or later, or any Valkey"
NO_LUA = "the server has no Lua support; load its lua module, or install a Valkey build with Lua"


@pytest.fixture(params=[OLD, NO_LUA], ids=["too old", "without Lua"])
def refusal(request: pytest.FixtureRequest) -> str:
    """What is said of the server."""
    text: str = request.param
    return text


@pytest.fixture
def url(refusal: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """A server that cannot be used."""
    monkeypatch.setattr(binary, "_OLDEST", (6, 0))  # embedded:// would refuse to start it
    name, options = (
        ("redis-6.0", ()) if refusal == OLD else ("valkey-9.1", ("--enable-module-command", "yes"))
    )
    with EmbeddedServer(tmp_path / "state", binary=server_binary(name), extra_args=options) as server:
        if refusal == NO_LUA:
            with connect(server.url) as redis:
                redis.execute_command("MODULE", "UNLOAD", "lua")
        yield server.url


@pytest.mark.slow
def test_clients_refuse_it(url: str, refusal: str) -> None:
    with Client(url, timeout=LONG_S) as client, pytest.raises(BrokerRefused, match=refusal):
        client.enqueue("k", {})

    async def enqueue() -> None:
        async with AsyncClient(url, timeout=LONG_S) as client:
            await client.enqueue("k", {})

    with pytest.raises(BrokerRefused, match=refusal):
        asyncio.run(enqueue())


def test_the_daemon_and_the_commands_refuse_it(url: str, refusal: str, daemon: Callable[..., Daemon]) -> None:
    one = daemon(redis_url=url).start(wait=False)
    wait_until(lambda: one.log_records("redis unavailable"))
    for words in (["doctor"], ["queue", "ls"]):
        done = one.run_command(*words, "-c", str(one.config_path))
        assert (done.returncode, done.stderr) == (1, f"chronosd: {refusal}\n")
    one.kill()
    said = [
        (line["event"], line.get("error"))
        for line in one.log_records()
        if line["level"] in ("warning", "error")
    ]
    assert said == [("redis unavailable", refusal)]
