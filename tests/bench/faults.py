#!/usr/bin/env python3
"""Random faults of the network between Redis and a daemon with its clients, under load.

    python -m tests.bench.faults [--minutes N] [--server NAME]

Prints what became of the tasks, how often each event was logged, and how much processor time the daemon took.
Exit code 1 if an accepted task was lost, or if one ran twice and the log does not say why.
"""

import argparse
import os
import random
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any, get_args

import psutil

from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.client.client import Client
from chronosd.errors import BrokerError
from tests.support.daemons.daemon import Daemon
from tests.support.servers.proxy import Mode, Proxy
from tests.support.servers.server_binaries import server_binary

BATCH, PAUSE_S = 20, 0.1
"""200 tasks a second at most."""
DRAIN_S = 120.0


class Load(threading.Thread):
    """Enqueues tasks until it is stopped. A fifth of them is delayed, a tenth fails once."""

    def __init__(self, url: str, namespace: str) -> None:
        super().__init__(name="load")
        self.accepted: set[str] = set()
        self.refused = 0
        self.over = threading.Event()
        self._client = Client(url, namespace=namespace, timeout=10)

    def run(self) -> None:
        while not self.over.wait(PAUSE_S):
            tasks = [
                (
                    "count",
                    {"sleep": 0.01, "fail": int(n % 10 == 0)},
                    {"delay": random.choice((0, 0, 0, 0, 1))},
                )
                for n in range(BATCH)
            ]
            try:
                self.accepted.update(info.id for info in self._client.enqueue_many(tasks))
            except BrokerError:  # some of them may be there all the same
                self.refused += 1
        self._client.close()


def disturb(proxy: Proxy, seconds: float) -> Counter[str]:
    """A fault of up to two seconds, then as long without any, again and again. Returns how often each."""
    done: Counter[str] = Counter()
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        fault = random.choice([*get_args(Mode), "cut"])
        done[fault] += 1
        if fault == "cut":
            proxy.cut_after(random.randint(1, 200))
        else:
            proxy.mode = fault
        time.sleep(random.uniform(0.01, 2.0))
        proxy.mode = "pass"
        time.sleep(random.uniform(0.01, 2.0))
    return done


def cpu_s(one: Daemon) -> float:
    times = [process.cpu_times() for process in [psutil.Process(one.pid), *one.children()]]
    return sum(each.user + each.system for each in times)


def unexplained(repeated: Iterable[str], records: list[dict[str, Any]]) -> list[str]:
    """Tasks that no record names but those of a normal run."""
    normal = ("task started", "task succeeded", "task failed, will retry")
    named = {record.get("task_id") for record in records if record["event"] not in normal}
    return [task_id for task_id in repeated if task_id not in named]


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--server", help="such as redis-7.2; default: that of the extra `embedded`")
    given = parser.parse_args()
    if given.server:
        os.environ["CHRONOSD_SERVER"] = str(server_binary(given.server))
    with tempfile.TemporaryDirectory() as folder, EmbeddedServer(Path(folder, "state")) as server:
        with Proxy(server.url) as proxy:
            one = Daemon(
                Path(folder, "daemon"), redis_url=proxy.url, namespace="n", config={"workers": 2}
            ).start()
            load = Load(proxy.url, "n")
            load.start()
            began, cpu = time.monotonic(), cpu_s(one)
            faults = disturb(proxy, given.minutes * 60)
            load.over.set()
            load.join()
            until = time.monotonic() + DRAIN_S
            while (lost := load.accepted - set(one.ledger.ends())) and time.monotonic() < until:
                time.sleep(0.5)
            took, cpu = time.monotonic() - began, cpu_s(one) - cpu
            code = one.stop()
        records = one.log_records()
        runs = Counter((entry.id, entry.attempt) for entry in one.ledger.entries("start"))
        repeated = [task_id for (task_id, _), count in runs.items() if count > 1]
        riddles = unexplained(repeated, records)
        logged = Counter(record["event"] for record in records if record["level"] not in ("debug",))
        logged.pop("task failed, will retry", None)
        one.close()
    print(f"{took:.0f} s, faults: {dict(faults)}")
    print(f"accepted {len(load.accepted)}, calls without an answer {load.refused}, lost {len(lost)}")
    print(f"ran twice {len(repeated)}, of which the log does not explain {len(riddles)}: {riddles[:5]}")
    print(f"processor: {cpu / took:.1%} of a core; log: {logged.total() / took * 60:.0f} lines a minute")
    for event, count in logged.most_common(12):
        print(f"  {count:6} {event}")
    return int(bool(lost or riddles or code))


if __name__ == "__main__":
    sys.exit(main())
