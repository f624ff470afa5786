"""Counts the acknowledged tasks that a failover loses, with and without confirmed writes.

    python -m tests.bench.failover [--quick]

A sync and an async producer enqueue while a daemon runs. Every second task is delayed by an hour, because
tasks that run at once hide a loss. A task is lost if the handlers' ledger and the new primary both lack it.
It is lost late if it was enqueued more than a second after the sentinels or nodes agreed on the new primary.

Exit code 1 if a confirmed task was lost, or any task was lost late.
"""

import argparse
import asyncio
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import NamedTuple

import redis as redis_py

from chronosd import AsyncClient, BrokerUnavailable, Client
from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.broker.keys import Namespace
from tests.support.daemons.daemon import Daemon
from tests.support.servers.cluster import PRIMARIES, Cluster
from tests.support.servers.replication import cut_off_replicas
from tests.support.servers.sentinels import Sentinels
from tests.support.waiting import wait_until

QUEUE = Namespace("chronos").queue("default")


class Scene(NamedTuple):
    url: str
    replica: EmbeddedServer
    fail: Callable[[], None]
    has_switched: Callable[[], bool]
    rejoin: Callable[[], object]
    """Makes the old primary a replica: without one, nothing is confirmed."""


def cut_off_and_kill(primary: EmbeddedServer) -> None:
    cut_off_replicas(primary.url)
    time.sleep(1)
    primary.kill()


@contextmanager
def with_sentinels(folder: Path, *, is_planned: bool) -> Iterator[Scene]:
    with Sentinels(folder) as sentinels:
        old, new = sentinels.servers
        fail = sentinels.begin_failover if is_planned else partial(cut_off_and_kill, sentinels.servers[old])

        def rejoin() -> None:
            if not is_planned:
                sentinels.servers[old].start()
            with redis_py.Redis(port=old) as redis:  # the sentinels would, after ten seconds
                redis.replicaof("127.0.0.1", new)

        yield Scene(sentinels.url, sentinels.servers[new], fail, partial(sentinels.agree_on, new), rejoin)


@contextmanager
def with_cluster(folder: Path) -> Iterator[Scene]:
    with Cluster(folder, replicas=True, node_timeout_s=2) as cluster:
        old = cluster.primary_of(QUEUE.name)
        new = cluster.nodes[cluster.nodes.index(old) + PRIMARIES]
        fail = partial(cut_off_and_kill, old.server)
        yield Scene(
            cluster.url, new.server, fail, lambda: cluster.owner_of(QUEUE.name) == new, old.server.start
        )


PLANNED = "SENTINEL FAILOVER"
EVENTS = {
    PLANNED: partial(with_sentinels, is_planned=True),
    "Sentinel, replica cut off 1 s before the primary is killed": partial(with_sentinels, is_planned=False),
    "cluster, the same": with_cluster,
}


def produce(client: Client | AsyncClient, acknowledged: dict[str, float], is_over: threading.Event) -> None:
    """Notes when the call of each acknowledged task began."""
    delays = cycle((0, 3600))
    with asyncio.Runner() as loop:
        while not is_over.wait(0.005):
            began_at = time.monotonic()
            with suppress(BrokerUnavailable):
                task = client.enqueue("count", {}, delay=next(delays))
                acknowledged[(task if isinstance(client, Client) else loop.run(task)).id] = began_at


def measure(scene: Scene, daemon: Daemon, replicas: int, after_s: float) -> tuple[int, int, int]:
    """How many tasks were acknowledged, lost, and lost late."""
    books: dict[type, dict[str, float]] = {Client: {}, AsyncClient: {}}
    is_over = threading.Event()

    def wait_for_calls_after(at: float) -> None:
        wait_until(lambda: all(max([0, *book.values()]) > at for book in books.values()), timeout_s=60)

    with ThreadPoolExecutor() as pool:
        try:
            for kind, book in books.items():
                pool.submit(produce, kind(scene.url, confirm={"replicas": replicas}), book, is_over)
            wait_for_calls_after(time.monotonic() + 1)
            scene.fail()
            wait_until(scene.has_switched, timeout_s=90, what="the new primary")
            agreed_at = time.monotonic()
            if replicas:
                scene.rejoin()
            wait_for_calls_after(agreed_at + after_s)
        finally:
            is_over.set()
    acknowledged = books[Client] | books[AsyncClient]
    with redis_py.Redis.from_url(scene.replica.url) as redis:
        absent = {task for task in acknowledged if not redis.exists(QUEUE.task(task))}
    lost = absent - set(daemon.ledger.ends())  # in this order: a task is in the ledger before it is deleted
    return len(acknowledged), len(lost), sum(acknowledged[task] > agreed_at + 1 for task in lost)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="shorter, and without rows that must lose tasks")
    is_quick = parser.parse_args().quick
    has_failed = False
    print("| event | confirm | acknowledged | lost | lost late |\n|---|---|---|---|---|")
    for event, stage in EVENTS.items():
        for replicas in (1,) if is_quick and event != PLANNED else (0, 1):
            with (
                tempfile.TemporaryDirectory() as folder,
                stage(Path(folder)) as scene,
                Daemon(Path(folder, "daemon"), redis_url=scene.url, namespace="chronos") as daemon,
            ):
                count, lost, late = measure(scene, daemon.start(), replicas, 2 if is_quick else 12)
            print(
                f"| {event} | {'1 replica' if replicas else 'off'} | {count:,} | {lost} | {late} |",
                flush=True,
            )
            has_failed |= bool(lost if replicas else late)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
