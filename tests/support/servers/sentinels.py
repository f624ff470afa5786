"""A primary, its replica and three sentinels on free ports of 127.0.0.1."""

import subprocess
from pathlib import Path
from typing import Any, Self

import redis as redis_py
from redis.backoff import NoBackoff
from redis.retry import Retry

from chronosd.broker.embedded.binary import find_binary
from chronosd.broker.embedded.server import EmbeddedServer
from tests.support.servers.ports import free_ports
from tests.support.servers.replication import server_options, wait_for_replica
from tests.support.waiting import wait_until

SERVICE = "tasks"

USER = "chronosd"
"""An ACL user on sentinels that have a password. It may only look up the primary and the replicas."""


class Sentinels:
    """Two servers, and the sentinels that promote one when the other is silent for a second.

    Args:
        directory: for the files of the servers and sentinels.
        password: of the sentinels; the servers have none.
    """

    def __init__(self, directory: Path, *, password: str = "") -> None:
        self._directory, self._password = directory, password
        first, second, *self.ports = free_ports(5)
        self.servers = {
            port: EmbeddedServer(directory / f"server{port}", extra_args=server_options(port, of))
            for port, of in ((first, 0), (second, first))
        }
        """The two servers, keyed by port."""
        self._processes: list[subprocess.Popen[bytes]] = []

    @property
    def hosts(self) -> str:
        """The sentinels' addresses, joined by commas as in a URL."""
        return ",".join(f"127.0.0.1:{port}" for port in self.ports)

    @property
    def url(self) -> str:
        return f"redis+sentinel://{self.hosts}/{SERVICE}"

    @property
    def pids(self) -> set[int]:
        """The process ids of the servers and the sentinels."""
        servers = {server.pid for server in self.servers.values() if server.pid is not None}
        return servers | {process.pid for process in self._processes}

    @property
    def primary(self) -> int:
        """The port of the current primary, according to the first sentinel."""
        return int(self.ask("GET-MASTER-ADDR-BY-NAME", SERVICE)[1])

    def ask(self, *words: object, sentinel: int = 0) -> Any:
        """Sends a ``SENTINEL`` subcommand to one of the sentinels, and returns the reply."""
        with _client(self.ports[sentinel], self._password) as client:
            return client.execute_command("SENTINEL " + str(words[0]), *words[1:])

    def begin_failover(self, sentinel: int = 0) -> None:
        """Sends ``SENTINEL FAILOVER`` without pausing the old primary, which keeps accepting writes."""

        def is_accepted() -> bool:
            try:
                return bool(self.ask("FAILOVER", SERVICE, sentinel=sentinel))
            except redis_py.ResponseError:  # the sentinel has not heard from the replica yet
                return False

        wait_until(is_accepted, what="the begin of the failover")

    def agree_on(self, port: int) -> bool:
        """Whether every sentinel names the server on this port as the primary."""
        named = (self.ask("GET-MASTER-ADDR-BY-NAME", SERVICE, sentinel=i) for i in range(len(self.ports)))
        return all(int(address[1]) == port for address in named)

    def fail_over(self) -> None:
        """Promotes the replica without losing a write, by the procedure in the manual."""
        before = self.primary

        def is_chosen() -> bool:
            return "promoted" in str(self.ask("REPLICAS", SERVICE)) or self.primary != before

        with _client(before) as old:
            old.execute_command("CLIENT PAUSE", 20_000, "WRITE")
            self.begin_failover()
            wait_until(is_chosen, what="a replica that takes over")
            old.execute_command("CLIENT KILL", "TYPE", "normal")

    def start(self) -> Self:
        """Starts everything, and waits until a failover is possible."""
        primary, replica = self.servers
        for server in self.servers.values():
            server.start()
        wait_for_replica(self.servers[primary].url)
        for port in self.ports:
            self._processes.append(self._sentinel(port, primary, replica))
        wait_until(self._is_ready, what="sentinels that know each other")
        return self

    def close(self) -> None:
        """Kills the sentinels and the servers."""
        for process in self._processes:
            process.kill()
            process.wait()
        for server in self.servers.values():
            server.kill()

    def __enter__(self) -> Self:
        try:
            return self.start()
        except BaseException:
            self.close()
            raise

    def __exit__(self, *error: object) -> None:
        self.close()

    def _sentinel(self, port: int, primary: int, replica: int) -> subprocess.Popen[bytes]:
        file = self._directory / f"sentinel{port}.conf"
        lines = [
            f"port {port}",
            "bind 127.0.0.1",
            f"dir {self._directory}",
            f"sentinel monitor {SERVICE} 127.0.0.1 {primary} 2",
            f"sentinel down-after-milliseconds {SERVICE} 1000",
            f"sentinel failover-timeout {SERVICE} 10000",
            f"sentinel myid {port:040x}",
            # the sentinels would otherwise need up to ten seconds to discover these
            f"sentinel known-replica {SERVICE} 127.0.0.1 {replica}",
            *(
                f"sentinel known-sentinel {SERVICE} 127.0.0.1 {other} {other:040x}"
                for other in self.ports
                if other != port
            ),
        ]
        if self._password:
            lines += [f"requirepass {self._password}", f"sentinel sentinel-pass {self._password}"]
            lines.append(f"user {USER} on >{self._password} -@all +sentinel|master +sentinel|replicas")
        file.write_text("\n".join([*lines, ""]))
        log = (self._directory / f"sentinel{port}.log").open("wb")
        with log:
            return subprocess.Popen([find_binary(), file, "--sentinel"], stdout=log, stderr=log)

    def _is_ready(self) -> bool:
        """Whether every sentinel answers and knows the replica and the others."""
        for sentinel in range(len(self.ports)):
            try:
                state = self.ask("MASTER", SERVICE, sentinel=sentinel)
            except redis_py.ConnectionError:
                return False
            if (state["num-slaves"], state["num-other-sentinels"]) != (1, len(self.ports) - 1):
                return False
        return True


def _client(port: int, password: str = "") -> redis_py.Redis:
    return redis_py.Redis(
        port=port, password=password or None, retry=Retry(NoBackoff(), 0), socket_timeout=10
    )
