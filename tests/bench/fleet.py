#!/usr/bin/env python3
"""Measures what further daemons cost the server, and how late tasks start. Takes about six minutes.

    python -m tests.bench.fleet [--against DIRECTORY] [--only cost|lateness] [--workers N] [--task-s S]

20 tasks a second arrive at random in 20 queues. ``--against`` also measures the source tree of another
version. Scripts and commands are those that clients send, the producer's included.
"""

import argparse
import random
import socket
import statistics
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

import psutil
import redis as redis_py

from chronosd import Client
from chronosd.broker.commands import script
from chronosd.broker.embedded.server import EmbeddedServer
from tests.bench.idle import show
from tests.support.daemons.daemon import ROOT, Daemon
from tests.support.waiting import wait_until

QUEUES = [f"q{number}" for number in range(20)]
TASKS_PER_S = 20
WINDOW_S = 15.0
SHAPES = {"plain": {}, "per_key": {"per_key": {"max_in_flight": 2}}}


@dataclass(frozen=True)
class Fleet:
    """Daemons with the same queues, and their server."""

    server: EmbeddedServer
    daemons: list[Daemon]


@contextmanager
def running(tree: Path, size: int, queue: dict[str, Any], workers: int) -> Iterator[Fleet]:
    config = {
        "log": {"level": "warning"},
        "workers": workers,
        "concurrency": "auto" if tree == ROOT else 64,  # each version's default
        "queues": {name: {"weight": 1, **queue} for name in QUEUES},
        "pythonpath": [str(tree)],
    }
    with tempfile.TemporaryDirectory(prefix="chronosd-fleet-") as folder, ExitStack() as stack:
        server = stack.enter_context(EmbeddedServer(Path(folder, "state")))
        options = {
            "redis_url": server.url,
            "namespace": "chronos",
            "config": config,
            "env": {"PYTHONPATH": str(tree)},
        }
        yield Fleet(
            server,
            [stack.enter_context(Daemon(Path(folder, str(n)), **options)).start() for n in range(size)],
        )


@contextmanager
def trickle(fleet: Fleet, task_s: float = 0.0, **options: Any) -> Iterator[dict[str, float]]:
    """Enqueues during the block. Yields the monotonic instant of each call, by task id."""
    sent: dict[str, float] = {}
    is_over, lots = threading.Event(), random.Random(1)

    def produce() -> None:
        with Client(fleet.server.url) as client:
            next_at = time.monotonic()
            while not is_over.wait((next_at := next_at + 1 / TASKS_PER_S) - time.monotonic()):
                sent[task_id := str(next_at)] = time.monotonic()
                client.enqueue(
                    "count", {"sleep": task_s}, queue=lots.choice(QUEUES), task_id=task_id, **options
                )

    with ThreadPoolExecutor() as pool:
        producer = pool.submit(produce)
        try:
            yield sent
        finally:
            is_over.set()
            producer.result()


def lateness_ms(fleet: Fleet, sent: dict[str, float], delay_s: float = 0.0) -> list[float]:
    """Of the tasks that have started, sorted."""
    starts = [entry for daemon in fleet.daemons for entry in daemon.ledger.entries("start")]
    return sorted(
        (start.at_ns / 1e9 - sent[start.id] - delay_s) * 1000 for start in starts if start.id in sent
    )


def summary(samples: list[float]) -> str:
    return f"{statistics.median(samples):.0f}, {samples[len(samples) * 99 // 100]:.0f}, {samples[-1]:.0f}"


# ---- cost ---------------------------------------------------------------------------------------------


def count_commands(server: EmbeddedServer) -> Counter[str]:
    """By name, in one window. The names of scripts end with ``.lua``."""
    names = {script(path.stem).sha: path.name for path in (ROOT / "chronosd/broker/lua").glob("*.lua")}
    with socket.socket(socket.AF_UNIX) as monitor, monitor.makefile(errors="replace") as lines:
        monitor.connect(unquote(urlsplit(server.url).path))
        monitor.sendall(b"MONITOR\r\n")
        threading.Timer(WINDOW_S, monitor.shutdown, [socket.SHUT_RDWR]).start()
        sent = [line.split('"', 4)[1::2] for line in lines if " lua] " not in line[:40] and '"' in line]
    return Counter(names.get(words[-1], "other.lua") if words[0] == "EVALSHA" else words[0] for words in sent)


def load(fleet: Fleet) -> dict[str, float]:
    """Rates per second, and the connections. CPU time has its own window, because MONITOR costs some."""
    time.sleep(4)
    process = psutil.Process(fleet.server.pid)
    process.cpu_percent()
    time.sleep(WINDOW_S)
    percent, counts = process.cpu_percent(), count_commands(fleet.server)
    with redis_py.Redis.from_url(fleet.server.url) as redis:
        connections = len(redis.client_list())
    return {
        "scripts": sum(count for name, count in counts.items() if name.endswith(".lua")) / WINDOW_S,
        "all commands": counts.total() / WINDOW_S,
        "% of the server's core": percent,
        "connections": connections,
        **{f"  {name}": count / WINDOW_S for name, count in counts.most_common()},
    }


def measure_cost(tree: Path, workers: int, task_s: float) -> None:
    for shape, queue in SHAPES.items():
        loads, waits = [], []
        for size in (1, 2, 12):
            with running(tree, size, queue, workers) as fleet:
                with trickle(fleet, task_s, **({"key": "k"} if queue else {})) as sent:
                    loads.append(load(fleet))
                waits.append(summary(lateness_ms(fleet, sent)))
        show(shape, ["1 daemon", "2 daemons", "12 daemons", "each further"])
        show("scripts per task", [f"{loads[0]['scripts'] / TASKS_PER_S:.1f}"])
        for name in loads[-1]:
            row = [found.get(name, 0.0) for found in loads]
            if row[2] >= 3 or not name.startswith(" "):
                show(name, [f"{value:.2f}" for value in (*row, (row[2] - row[1]) / 10)])
        show("ms until the start: median, p99, maximum", waits)


# ---- lateness -----------------------------------------------------------------------------------------


def holder(fleet: Fleet) -> Daemon:
    """The daemon that polls; in a version without the lease, the first."""
    with redis_py.Redis.from_url(fleet.server.url, decode_responses=True) as redis:
        owners = [redis.get(key) for key in redis.scan_iter("*:poller:*")]
    alive = [daemon for daemon in fleet.daemons if daemon.returncode is None]
    return next((daemon for daemon in alive if daemon.name in owners), alive[0])


def measure_lateness(tree: Path, workers: int) -> None:
    events = {
        "runs": lambda _: None,
        "reloads": lambda daemon: daemon.ask("reload"),
        "is quiet": lambda daemon: daemon.ask("quiet"),
        "stops": Daemon.stop,
        "is killed": Daemon.kill,
    }
    show("delayed tasks, ms late while the holder", ["median, p99, max"])
    with running(tree, 4, {}, workers) as fleet:
        for name, event in events.items():
            with trickle(fleet, delay=0.5) as sent:
                time.sleep(3)
                event(holder(fleet))
                time.sleep(7)
            wait_until(lambda sent=sent: len(lateness_ms(fleet, sent)) >= len(sent))
            show(name, [summary(lateness_ms(fleet, sent, 0.5))])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--against", type=lambda path: Path(path).resolve(), metavar="DIRECTORY")
    parser.add_argument("--only", choices=("cost", "lateness"))
    parser.add_argument("--workers", type=int, default=1, help="per daemon")
    parser.add_argument("--task-s", type=float, default=0.0, help="how long each task waits")
    options = parser.parse_args()
    for tree in filter(None, (ROOT, options.against)):
        print(f"\n{tree}")
        if options.only != "lateness":
            measure_cost(tree, options.workers, options.task_s)
        if options.only != "cost":
            measure_lateness(tree, options.workers)


if __name__ == "__main__":
    main()
