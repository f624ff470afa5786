#!/usr/bin/env python3
"""Measures what an idle daemon costs, and how late it reacts. Takes about six minutes.

    python -m tests.bench.idle [--against DIRECTORY] [--only cost|light|lateness]

``--against`` also measures the source tree of another version. All daemons have one worker and the default
settings. Commands are those that clients send, without the calls inside scripts. The part `light`, for
a daemon with one queue and few tasks, also counts those calls.
"""

import argparse
import random
import socket
import statistics
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import unquote, urlsplit

import psutil
import redis as redis_py

from chronosd import Client, Inspector
from chronosd.broker.connection.sync_runner import SyncRunner
from chronosd.broker.embedded.server import EmbeddedServer
from tests.support.daemons.daemon import ROOT, Daemon
from tests.support.queues.bench import Bench
from tests.support.queues.go import Go
from tests.support.servers.cluster import Cluster
from tests.support.servers.ports import free_ports

WARM_UP_S = 20.0
WINDOW_S = 60.0
"""One interval of the janitor, and two of the sweep."""
POLLING_WINDOW_S = 5.0
"""For the other version's commands, which may be too many to watch beside a measurement of CPU time."""
LATENESS_S = 65.0
DAEMONS = 4
"""How many daemons of each variant supply samples of lateness at a time."""
COUNTED = {
    "1 queue": (1, False),
    "1,000 queues": (1000, False),
    "1,000 queues, with http": (1000, False, True),
    "100 on a cluster": (100, True),
}
TASK_EVERY_S = 3.025
"""Slightly off the daemon's timers, so that the tasks meet them in every phase."""
LIGHT_LOADS = {
    "idle": (None, True),
    "an empty task every 3 s": ({}, True),
    "a task of 1 s every 3 s": ({"sleep": 1}, True),
    "idle without CLIENT TRACKING": (None, False),
}
"""The arguments of the tasks, if there are any, and whether the server allows tracking."""


@dataclass(frozen=True)
class Setup:
    """A daemon and its servers."""

    daemon: Daemon
    servers: Sequence[EmbeddedServer]


@contextmanager
def running(
    tree: Path, queues: int, is_cluster: bool = False, has_http: bool = False, *, may_track: bool = True
) -> Iterator[Setup]:
    with tempfile.TemporaryDirectory(prefix="chronosd-idle-") as folder, ExitStack() as stack:
        if is_cluster:
            cluster = stack.enter_context(Cluster(Path(folder)))
            url, servers = cluster.url, [node.server for node in cluster.nodes]
        else:
            servers = [stack.enter_context(EmbeddedServer(Path(folder, "state")))]
            url = servers[0].url
        if not may_track:
            with redis_py.Redis.from_url(url) as admin:
                rights = ("+@all", "-client", "+client|id", "+client|setname", "+client|unblock")
                admin.execute_command("ACL", "SETUSER", "default", *rights)
        config = {
            "log": {"level": "warning"},
            "concurrency": 64,
            "queues": {f"q{i}": 1 for i in range(queues)},
            "pythonpath": [str(tree)],
        }
        if has_http:
            config["http"] = {"listen": f"127.0.0.1:{free_ports(1)[0]}"}
        env = {"PYTHONPATH": str(tree)}
        daemon = Daemon(Path(folder, "daemon"), redis_url=url, namespace="chronos", config=config, env=env)
        yield Setup(stack.enter_context(daemon).start(timeout_s=60), servers)


# ---- cost ---------------------------------------------------------------------------------------------


def commands_per_second(setup: Setup, window_s: float) -> float:
    def count(server: EmbeddedServer) -> int:
        with socket.socket(socket.AF_UNIX) as monitor, monitor.makefile("rb") as lines:
            monitor.connect(unquote(urlsplit(server.url).path))
            monitor.sendall(b"MONITOR\r\n")
            lines.readline()
            timer = threading.Timer(window_s, monitor.shutdown, [socket.SHUT_RDWR])
            timer.start()
            return sum(b" lua] " not in line[:40] for line in lines)

    with ThreadPoolExecutor() as pool:
        return sum(pool.map(count, setup.servers)) / window_s


def cpu_percent(setup: Setup, window_s: float) -> float:
    """Of one core, for the daemon and the server together."""
    processes = [psutil.Process(setup.daemon.pid), *setup.daemon.children()]
    processes += [psutil.Process(server.pid) for server in setup.servers]

    def spent_s() -> float:
        return sum(sum(process.cpu_times()[:2]) for process in processes)

    before = spent_s()
    time.sleep(window_s)
    return (spent_s() - before) / window_s * 100


def measure_cost(against: Path | None) -> None:
    trees = [ROOT, against] if against else [ROOT]
    with ExitStack() as stack, ThreadPoolExecutor(8) as pool:
        large = [stack.enter_context(running(tree, 1000)) for tree in trees]
        counted = [stack.enter_context(running(ROOT, *shape)) for shape in COUNTED.values()]
        time.sleep(WARM_UP_S)
        cpu = pool.map(lambda setup: cpu_percent(setup, WINDOW_S), large)
        rates = [[rate] for rate in pool.map(lambda setup: commands_per_second(setup, WINDOW_S), counted)]
        percents = list(cpu)
    for row, shape in zip(rates, COUNTED.values(), strict=True) if against else ():
        with running(trees[1], *shape) as setup:
            time.sleep(1)
            row.append(commands_per_second(setup, POLLING_WINDOW_S))
    show("idle", ["this tree", "against"][: len(trees)])
    for name, row in zip(COUNTED, rates, strict=True):
        show(f"commands a second, {name}", [f"{rate:.1f}" for rate in row])
    show("% of a core, 1,000 queues", [f"{percent:.2f}" for percent in percents])
    if against:
        show("  as a ratio", [f"{percents[0] / percents[1]:.3f}"])


def executed_per_second(setup: Setup, arguments: dict[str, int] | None) -> float:
    """All commands, including those of the producer and those inside scripts."""
    url = setup.servers[0].url
    with Client(url) as client, redis_py.Redis.from_url(url) as redis:
        before, began_at = redis.info("stats")["total_commands_processed"], time.monotonic()
        while time.monotonic() - began_at < WINDOW_S:
            if arguments is not None:
                client.enqueue("count", arguments, queue="q0")
            time.sleep(TASK_EVERY_S)
        return (redis.info("stats")["total_commands_processed"] - before) / (time.monotonic() - began_at)


def measure_light_loads(against: Path | None) -> None:
    trees = [ROOT, against] if against else [ROOT]
    with ExitStack() as stack, ThreadPoolExecutor(len(trees) * len(LIGHT_LOADS)) as pool:
        setups = {
            name: [stack.enter_context(running(tree, 1, may_track=may_track)) for tree in trees]
            for name, (_, may_track) in LIGHT_LOADS.items()
        }
        time.sleep(WARM_UP_S)
        rates = {
            name: [pool.submit(executed_per_second, setup, arguments) for setup in setups[name]]
            for name, (arguments, _) in LIGHT_LOADS.items()
        }
        show("commands a second, with those in scripts", ["this tree", "against"][: len(trees)])
        for name, row in rates.items():
            show(name, [f"{rate.result():.1f}" for rate in row])


# ---- lateness -----------------------------------------------------------------------------------------


def when(condition: Callable[[], object]) -> float:
    """The monotonic instant at which a condition is first seen."""
    deadline = time.monotonic() + 20
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError("the daemon does not react")
        time.sleep(0.005)
    return time.monotonic()


def lateness(setup: Setup) -> dict[str, list[float]]:
    """Seconds, by event. Each task comes after an idle time of random length."""
    daemon, url, found = setup.daemon, setup.servers[0].url, defaultdict(list)
    lots, until = random.Random(), time.monotonic() + LATENESS_S

    def started_at(task_id: str) -> float:
        when(lambda: task_id in daemon.ledger.starts())
        return next(entry.at_ns for entry in daemon.ledger.entries("start") if entry.id == task_id) / 1e9

    def after_rest(least_s: float) -> float:
        time.sleep(least_s + lots.random() / 2)
        return time.monotonic()

    with Client(url) as client, redis_py.Redis.from_url(url) as redis, closing(SyncRunner(url)) as runner:
        inspector, go = Inspector.sharing(client), Go(Bench(redis, runner, "chronos", "q0"))
        turn = 0
        while time.monotonic() < until:
            turn += 1
            for name, delay_s in (("a task delayed by 20 ms", 0.02), ("a task delayed by 1.5 s", 1.5)):
                at = after_rest(0.8 if delay_s < 1 else 0)
                client.enqueue("count", {}, queue="q0", task_id=f"{turn}-{delay_s}", delay=delay_s)
                found[name].append(started_at(f"{turn}-{delay_s}") - at - delay_s)
            at = after_rest(0.8)
            go.schedule(f"{turn}-go", time.time(), kind="count", payload=b"{}")
            found["a due task written as chronos-go does"].append(started_at(f"{turn}-go") - at)

            at = after_rest(0)
            inspector.pause("q0")
            found["a pause"].append(when(lambda: daemon.ask("status")["paused"]) - at)
            client.enqueue("count", {"sleep": 600}, queue="q0", task_id=f"{turn}-long")
            at = after_rest(0.1)
            inspector.resume("q0")
            found["a resume"].append(started_at(f"{turn}-long") - at)
            at = after_rest(0)
            client.cancel(f"{turn}-long", "q0")
            found["a cancellation"].append(when(lambda: not redis.xlen(go.queue.stream)) - at)
    return found


def measure_lateness(against: Path | None) -> None:
    variants = {"this tree": (ROOT, True), "no tracking": (ROOT, False)}
    variants |= {"against": (against, True)} if against else {}
    with ExitStack() as stack, ThreadPoolExecutor(3 * DAEMONS) as pool:
        setups = [
            [stack.enter_context(running(tree, 1, may_track=may_track)) for _ in range(DAEMONS)]
            for tree, may_track in variants.values()
        ]
        results = [list(some) for some in [pool.map(lateness, some) for some in setups]]
    show("lateness in ms: median, maximum (samples)", list(variants))
    for event in results[0][0]:
        samples = [[1000 * late_s for found in some for late_s in found[event]] for some in results]
        show(event, [f"{statistics.median(ms):.0f}, {max(ms):.0f} ({len(ms)})" for ms in samples])


def measure_cluster_lateness(against: Path | None) -> None:
    cells = []
    for tree in filter(None, (ROOT, against)):
        with running(tree, 100, True) as setup, Client(setup.daemon.redis_url) as client:
            time.sleep(5)
            due_at = {}
            for number in range(20):
                due_at[str(number)] = time.monotonic() + 0.02
                client.enqueue("count", {}, queue=f"q{number}", task_id=str(number), delay=0.02)
                time.sleep(1 + random.random() / 2)
            ms = [
                start.at_ns / 1e6 - 1000 * due_at[start.id] for start in setup.daemon.ledger.entries("start")
            ]
        cells += [f"{statistics.median(ms):.0f}, {max(ms):.0f} ({len(ms)})", ""]
    show("delayed by 20 ms, 100 queues on a cluster", cells)


def show(name: str, cells: Sequence[str]) -> None:
    print(f"{name:<44}" + "".join(f"{cell:>18}" for cell in cells), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--against", type=lambda path: Path(path).resolve(), metavar="DIRECTORY")
    parser.add_argument("--only", choices=("cost", "light", "lateness"))
    options = parser.parse_args()
    if options.against and not (options.against / "chronosd").is_dir():
        parser.error(f"--against: expected a source tree, but {options.against} has no directory chronosd")
    if options.only in (None, "cost"):
        measure_cost(options.against)
    if options.only in (None, "light"):
        measure_light_loads(options.against)
    if options.only in (None, "lateness"):
        measure_lateness(options.against)
        measure_cluster_lateness(options.against)


if __name__ == "__main__":
    main()
