#!/usr/bin/env python3
"""Measures the start and stop of a `Worker`, and compares its CPU time per task with a daemon's, in one run.

    python -m tests.bench.in_process [--tasks N] [--rounds N]

A daemon with one worker, a program that uses ``with`` and one that uses ``async with`` each serve a queue of
their own at concurrency 64. They take short turns, so that a change in the machine's speed affects all. CPU
time is that of the whole program, or of supervisor and worker. The figures are medians.

A `Worker` takes up to 1.6 times the daemon's CPU time for an empty task, for reasons of design:

- It marks each attempt in Redis before the call, which adds a script to each round trip.
- A task holds its slot while it waits for the mark. So the worker idles during each round trip, where a
  daemon runs the tasks of the previous reply, and its batches are smaller if it cannot read far enough ahead.
  Overlapping the round trips halves the batches, and saves no CPU time. Marking tasks that have no slot yet
  would charge a crash to more tasks that never started.
- It runs asyncio's event loop, which takes a tenth more instructions per async task than the daemon's uvloop.

Exit code 1 if a start and stop take half a second, or a task costs more than 1.7 times the daemon's CPU time.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

from chronosd import Inspector, Worker, handler
from chronosd.cli.bench.handlers import VARIABLE
from chronosd.cli.bench.harness import Harness, cpu_s, worker_pids

PROGRAM = """
import asyncio, sys
from chronosd import Worker

worker = Worker.from_config(sys.argv[1], queues=[sys.argv[2]])

async def main():
    async with worker:
        await asyncio.to_thread(sys.stdin.read)

if sys.argv[2] == "async_with":
    asyncio.run(main())
else:
    with worker:
        sys.stdin.read()
"""
MAX_START_AND_STOP_S = 0.5
MAX_RATIO = 1.7

Process = subprocess.Popen[bytes]


@handler("nothing")
def nothing() -> None:
    pass


def start_and_stop(url: str, label: str, rounds: int) -> float:
    """Prints both times, and returns their sum in seconds."""
    starts, stops = [], []
    for _ in range(rounds):
        began = time.perf_counter()
        with Worker([nothing], redis=url):
            entered = time.perf_counter()
        starts.append(entered - began)
        stops.append(time.perf_counter() - entered)
    print(f"{label}: start {median(starts) * 1000:.0f} ms, stop {median(stops) * 1000:.0f} ms")
    return median(starts) + median(stops)


@contextmanager
def program(harness: Harness, queue: str) -> Iterator[Process]:
    """Runs a worker for the daemon's file until its input ends."""
    command = [sys.executable, "-c", PROGRAM, str(harness.folder / "daemon" / "chronos.yaml"), queue]
    env = {**os.environ, VARIABLE: str(harness.folder / "tally")}
    with subprocess.Popen(command, stdin=subprocess.PIPE, env=env) as process:
        yield process


def measure(harness: Harness, process: Process, queue: str, kind: str, tasks: int) -> tuple[float, float]:
    """Tasks per second, and CPU microseconds per task."""
    inspector = Inspector.sharing(harness.client)
    inspector.pause(queue)
    harness.tally.clear(tasks)
    harness.fill(tasks, kind, queue=queue)
    pids, early = [process.pid, *worker_pids(process.pid)], harness.tally.done(tasks)
    inspector.resume(queue)
    began = harness.wait_done(process, min(early + 1, tasks), tasks, 0.002)
    left, used_s = tasks - harness.tally.done(tasks), cpu_s(pids)
    if not left:
        return measure(harness, process, queue, kind, tasks)  # the worker had not seen the pause
    ended = harness.wait_done(process, tasks, tasks, 0.002)
    return left / (ended - began), (cpu_s(pids) - used_s) / left * 1e6


def compare(harness: Harness, processes: dict[str, Process], kind: str, tasks: int, rounds: int) -> float:
    """Prints the figures of all, and returns the highest ratio to the daemon's CPU time."""
    runs: dict[str, list[tuple[float, float]]] = {queue: [] for queue in processes}
    for turn in range(rounds):
        for queue in sorted(processes, reverse=turn % 2 == 1):
            runs[queue].append(measure(harness, processes[queue], queue, kind, tasks))
    ratios = []
    for queue, found in runs.items():
        rate, cost_us = map(median, zip(*found, strict=True))
        ratios.append(median(ours[1] / theirs[1] for ours, theirs in zip(found, runs["daemon"], strict=True)))
        print(
            f"{kind}, {queue}: {rate:,.0f} tasks/s, {cost_us:.1f} us of CPU per task, ratio {ratios[-1]:.2f}"
        )
    return max(ratios)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--tasks", type=int, default=20_000)
    parser.add_argument("--rounds", type=int, default=9)
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="chronosd-in-process-") as name, ExitStack() as stack:
        harness = stack.enter_context(Harness(Path(name)))
        servers = {"a running server": harness.server.url, "embedded://": "embedded://"}
        times_s = [start_and_stop(url, label, given.rounds) for label, url in servers.items()]
        processes = {
            "daemon": stack.enter_context(harness.daemon(workers=1, concurrency=64, queues={"daemon": 1}))
        }
        processes |= {queue: stack.enter_context(program(harness, queue)) for queue in ("with", "async_with")}
        kinds = ("bench:async", "bench:sync")
        ratios = [compare(harness, processes, kind, given.tasks, given.rounds) for kind in kinds]
    return 0 if max(times_s) < MAX_START_AND_STOP_S and max(ratios) <= MAX_RATIO else 1


if __name__ == "__main__":
    sys.exit(main())
