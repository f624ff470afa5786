"""What confirmed writes cost: the enqueue rate of one client with and without them, on the same server.

python -m tests.bench.confirm
"""

import tempfile
import time
from pathlib import Path
from statistics import median

import redis as redis_py

from chronosd import Client
from chronosd.broker.embedded.server import EmbeddedServer
from tests.support.servers.replication import replicated

ROUNDS, ROUND_S, MANY = 3, 1.0, 5000


def rate(url: str, confirm: dict[str, int] | None, at_once: int) -> float:
    """Tasks a second."""
    with redis_py.Redis.from_url(url) as redis, Client(url, confirm=confirm, timeout=30) as client:
        redis.flushall()
        client.enqueue("k")
        began_at, count = time.monotonic(), 0
        while time.monotonic() < began_at + ROUND_S:
            if at_once == 1:
                client.enqueue("k")
            else:
                client.enqueue_many([("k", {})] * at_once)
            count += at_once
        return count / (time.monotonic() - began_at)


def compare(name: str, url: str, confirm: dict[str, int]) -> None:
    for method, at_once in (("enqueue", 1), ("enqueue_many", MANY)):
        rounds = [(rate(url, None, at_once), rate(url, confirm, at_once)) for _ in range(ROUNDS)]
        off, on = map(median, zip(*rounds, strict=True))
        print(f"| {name} | {method} | {off:,.0f} | {on:,.0f} | {on / off:.2g} |", flush=True)


def main() -> None:
    print("| confirm | call | tasks/s without | with | ratio |\n|---|---|---|---|---|")
    with tempfile.TemporaryDirectory() as folder:
        with replicated(Path(folder)) as (primary, _):
            compare("1 replica", primary.url, {"replicas": 1})
        for policy in ("always", "everysec"):
            with EmbeddedServer(Path(folder, policy), extra_args=["--appendfsync", policy]) as server:
                compare(f"disk, appendfsync {policy}", server.url, {"disk": True})


if __name__ == "__main__":
    main()
