"""A Redis server behind a fixed address, with faults. Each is a context manager that lasts for its block."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Self

from chronosd.broker.embedded.server import EmbeddedServer
from tests.support.servers.plain_client import connect
from tests.support.servers.ports import free_ports
from tests.support.servers.proxy import Proxy
from tests.support.servers.replication import server_options, wait_for_replica
from tests.support.waiting import LONG_S, wait_until

_USER = "app"


class FaultyServer:
    """A server that loses no acknowledged write. Daemons and clients log in at ``url``."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._resources = ExitStack()
        self.password_file = directory / "password"
        self.password_file.write_text("first")
        (self._port,) = free_ports(1)
        self.primary = self._start("primary", server_options(self._port))
        """The current primary. Its own URL needs no password, and bypasses the proxy at ``url``."""
        self._address = self._resources.enter_context(Proxy(self.primary.url))
        self.url = f"redis://{_USER}@127.0.0.1:{self._address.port}"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._resources.close()

    def _start(self, name: str, options: list[str]) -> EmbeddedServer:
        durable = ["--appendonly", "yes", "--appendfsync", "always"]
        user = ["--user", _USER, "on", f">{self.password_file.read_text()}", "~*", "+@all"]
        server = EmbeddedServer(self._directory / name, extra_args=[*options, *durable, *user])
        self._resources.callback(server.kill)
        return server.start(LONG_S)

    def _command(self, *words: Any) -> Any:
        with connect(self.primary.url) as redis:
            return redis.execute_command(*words)

    @contextmanager
    def restart(self) -> Iterator[None]:
        self.primary.kill()
        yield
        self.primary.start(LONG_S)

    @contextmanager
    def paused_writes(self) -> Iterator[None]:
        self._command("CLIENT PAUSE", 3_600_000, "WRITE")
        yield
        self._command("CLIENT UNPAUSE")

    @contextmanager
    def demotion(self) -> Iterator[None]:
        """Fails over to a replica, while ``url`` still leads to the old primary.

        After the block, new connections reach the new primary, but existing connections stay with the old
        one.
        """
        replica = self._start("replica", server_options(free_ports(1)[0], self._port))
        wait_for_replica(self.primary.url)
        self._command("FAILOVER")
        wait_until(lambda: self._command("INFO")["master_failover_state"] == "no-failover", what="FAILOVER")
        assert self._command("INFO")["role"] == "slave"
        self.primary = replica
        yield
        self._address.upstream = replica.url

    @contextmanager
    def full_memory(self) -> Iterator[None]:
        self._command("CONFIG SET", "maxmemory", 1)
        yield
        self._command("CONFIG SET", "maxmemory", 0)

    @contextmanager
    def changed_password(self) -> Iterator[None]:
        """Changes the server's password, and updates the password file only after the block.

        Connections that have already logged in keep working.
        """
        self._command("ACL SETUSER", _USER, "resetpass", ">second")
        yield
        self.password_file.write_text("second")
