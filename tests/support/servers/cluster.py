"""A real Redis Cluster on free ports of 127.0.0.1: three primaries, and a replica of each if wanted.

Each node starts with a file that lists the other nodes, so no ``CLUSTER MEET`` is needed. The start still
takes the two seconds for which a new primary accepts no commands.
"""

import random
from collections.abc import Callable, Sequence
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple, Self

import redis as redis_py
from redis.backoff import NoBackoff
from redis.crc import key_slot
from redis.retry import Retry

from chronosd.broker.embedded.server import EmbeddedServer
from tests.support.servers.ports import free_ports
from tests.support.waiting import wait_until

SLOTS = 16384
PRIMARIES = 3
SHARED = ("queues", "paused", "daemons", "actions")
"""The keys of a namespace that all its queues share."""


class Node(NamedTuple):
    """One server of the cluster."""

    id: str
    port: int
    server: EmbeddedServer
    """The node's process. ``kill()`` and ``start()`` restart it; ``paused(server.pid)`` freezes it."""
    redis: Any
    """A plain client of this node alone; it follows no redirection."""


class Cluster:
    """Starts, inspects and reshards a test cluster. At the start, ``nodes[:3]`` are the primaries.

    Args:
        directory: for the files of the nodes.
        replicas: whether each primary gets a replica.
        node_timeout_s: how long a primary may be silent before its replica replaces it.
        before: a function that gets a primary's URL, starts a proxy for it, and returns the proxy's port.
            The cluster sends clients to that port. Do not use it with replicas, which would go there too.
        extra_args: command-line arguments for every server.
    """

    def __init__(
        self,
        directory: Path,
        *,
        replicas: bool = False,
        node_timeout_s: float = 15.0,
        before: Callable[[str], int] | None = None,
        extra_args: Sequence[str] = (),
    ) -> None:
        ports = free_ports(PRIMARIES * (2 if replicas else 1), above=10_000)  # the cluster bus port
        urls = [EmbeddedServer(directory / f"node{i}").url for i in range(len(ports))]
        announced = [before(url) for url in urls] if before else ports
        ids = [f"{random.getrandbits(160):040x}" for _ in ports]
        self.nodes: list[Node] = []
        for me, port in enumerate(ports):
            state = directory / f"node{me}"
            known = directory / f"node{me}.conf"
            known.write_text(_known_nodes(ids, ports, announced, me))
            options = {
                "port": port,
                "bind": "127.0.0.1",
                "cluster-enabled": "yes",
                "cluster-announce-port": announced[me],
                "cluster-config-file": known,
                "cluster-node-timeout": round(node_timeout_s * 1000),
                "appendonly": "no",
                "repl-diskless-sync-delay": 0,
            }
            words = [str(word) for name, value in options.items() for word in (f"--{name}", value)]
            words += extra_args
            client = redis_py.Redis(port=port, retry=Retry(NoBackoff(), 0), socket_timeout=10)
            self.nodes.append(Node(ids[me], port, EmbeddedServer(state, extra_args=words), client))

    @property
    def primaries(self) -> list[Node]:
        """The nodes that were primaries at the start."""
        return self.nodes[:PRIMARIES]

    @property
    def url(self) -> str:
        """The URL for chronosd, with the primaries as they were at the start."""
        return "redis+cluster://" + ",".join(f"127.0.0.1:{node.port}" for node in self.primaries)

    @property
    def pids(self) -> set[int]:
        """The process ids of the running nodes."""
        return {node.server.pid for node in self.nodes if node.server.pid is not None}

    def start(self) -> Self:
        """Starts every node and waits until the cluster takes commands."""
        for node in self.nodes:
            node.server.start()
        wait_until(lambda: all(map(_is_up, self.nodes)), what="the start of the cluster")
        return self

    def close(self) -> None:
        """Ends every node."""
        for node in self.nodes:
            node.redis.close()
            node.server.kill()

    def __enter__(self) -> Self:
        try:
            return self.start()
        except BaseException:
            self.close()
            raise

    def __exit__(self, *error: object) -> None:
        self.close()

    def primary_of(self, key: str) -> Node:
        """Returns the primary that holds a key or a named queue, assuming that no slot was moved."""
        return self.primaries[_slot(key) * PRIMARIES // SLOTS]

    def queue_on(self, node: Node, index: int = 0) -> str:
        """The name of a queue on this primary; another one for each ``index``."""
        found = (name for i in count() if self.primary_of(name := f"queue{i}") == node)
        return [next(found) for _ in range(index + 1)][-1]

    def namespace_with(self, node: Node, shared_keys: int, first: int = 0) -> str:
        """Returns a namespace for which exactly ``shared_keys`` of the `SHARED` keys are on this primary."""

        def on_node(name: str) -> int:
            return sum(self.primary_of(f"{name}:{key}") == node for key in SHARED)

        return next(name for number in count(first) if on_node(name := f"n{number}") == shared_keys)

    def begin_move(self, key: str, to: Node) -> None:
        """Leaves the slot of a key half moved; `move_slot` finishes that."""
        slot, source = self._open_slot(key, to)
        for moved in source.redis.execute_command("CLUSTER", "GETKEYSINSLOT", slot, 1000)[::2]:
            source.redis.execute_command("MIGRATE", "127.0.0.1", to.port, moved, 0, 5000)

    def _open_slot(self, key: str, to: Node) -> tuple[int, Node]:
        slot, source = _slot(key), self.owner_of(key)
        to.redis.execute_command("CLUSTER", "SETSLOT", slot, "IMPORTING", source.id)
        source.redis.execute_command("CLUSTER", "SETSLOT", slot, "MIGRATING", to.id)
        return slot, source

    def move_slot(self, key: str, to: Node, after_each_key: Callable[[], object] = lambda: None) -> None:
        """Moves the slot of a key to another primary, key by key as `redis-cli --cluster reshard` does."""
        slot, source = self._open_slot(key, to)
        while keys := source.redis.execute_command("CLUSTER", "GETKEYSINSLOT", slot, 1):
            source.redis.execute_command("MIGRATE", "127.0.0.1", to.port, keys[0], 0, 5000)
            after_each_key()
        for node in (to, source):
            node.redis.execute_command("CLUSTER", "SETSLOT", slot, "NODE", to.id)
        # The claim with the higher epoch wins. A node that gets the slot back before it has heard of the
        # new epoch loses the slot again, and then each of the two nodes sends clients to the other.
        wait_until(lambda: _epoch(to, source) == _epoch(to, to), what="the new epoch at the previous owner")

    def owner_of(self, key: str) -> Node:
        """The node that has a key now, as the first primary knows it."""
        slot = _slot(key)
        for first, last, (_, port, *_), *_ in self.nodes[0].redis.execute_command("CLUSTER", "SLOTS"):
            if first <= slot <= last:
                return next(node for node in self.nodes if node.port == port)
        raise AssertionError(f"slot {slot} has no node")


def _slot(key: str) -> int:
    return int(key_slot(key.encode()))


def _epoch(node: Node, asked: Node) -> int:
    """Returns the configuration epoch of ``node``, as the node ``asked`` knows it."""
    lines = asked.redis.execute_command("CLUSTER", "NODES").decode().splitlines()
    return next(int(line.split()[6]) for line in lines if line.startswith(node.id))


def _is_up(node: Node) -> bool:
    is_linked = node.redis.info("replication").get("master_link_status", "up") == "up"
    return is_linked and b"cluster_state:ok" in node.redis.execute_command("CLUSTER", "INFO")


def _known_nodes(ids: list[str], ports: list[int], announced: list[int], me: int) -> str:
    """Returns the text of the cluster configuration file for the node with the index ``me``."""
    lines = []
    for i, (id_, port, public) in enumerate(zip(ids, ports, announced, strict=True)):
        primary = i % PRIMARIES
        role, of = ("master", "-") if i < PRIMARIES else ("slave", ids[primary])
        flags = f"myself,{role}" if i == me else role
        line = f"{id_} 127.0.0.1:{public}@{port + 10000} {flags} {of} 0 0 {primary + 1} connected"
        if i < PRIMARIES:
            first = -(-SLOTS * i // PRIMARIES)
            line += f" {first}-{-(-SLOTS * (i + 1) // PRIMARIES) - 1}"
        lines.append(line)
    return "\n".join([*lines, f"vars currentEpoch {PRIMARIES} lastVoteEpoch 0", ""])
