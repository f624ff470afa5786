"""A primary with a replica, and a way to cut the replica off."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from chronosd.broker.embedded.server import EmbeddedServer
from tests.support.servers.plain_client import connect
from tests.support.servers.ports import free_ports
from tests.support.waiting import wait_until


def server_options(port: int, primary: int = 0) -> list[str]:
    """Returns the arguments for a server on a TCP port. With ``primary``, it replicates from that port."""
    words = ["--port", str(port), "--bind", "127.0.0.1", "--appendonly", "no"]
    words += ["--repl-diskless-sync-delay", "0"]
    return [*words, *(["--replicaof", "127.0.0.1", str(primary)] if primary else [])]


@contextmanager
def replicated(directory: Path) -> Iterator[tuple[EmbeddedServer, EmbeddedServer]]:
    """A primary and its replica."""
    first, second = free_ports(2)
    with (
        EmbeddedServer(directory / "primary", extra_args=server_options(first)) as primary,
        EmbeddedServer(directory / "replica", extra_args=server_options(second, first)) as replica,
    ):
        wait_for_replica(primary.url)
        yield primary, replica


def wait_for_replica(primary_url: str) -> None:
    """Waits until a replica acknowledges what the primary sends."""
    with connect(primary_url) as redis:
        wait_until(lambda: redis.wait(1, 100), what="a replica")
        # WAIT needs a write after that: without one it also counts a replica to which nothing is sent yet
        redis.publish("replication", "")
        wait_until(lambda: redis.wait(1, 100), what="replication")


def cut_off_replicas(primary_url: str) -> None:
    """Stops the replication from a primary. Sentinels and other nodes can still reach the replicas."""
    with connect(primary_url) as redis:
        redis.execute_command("ACL SETUSER", "default", "-psync", "-sync")
        redis.execute_command("CLIENT KILL", "TYPE", "replica")
