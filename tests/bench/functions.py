#!/usr/bin/env python3
"""Compares a function of three typed parameters with the same ``Task[T]`` handler, in one run.

    python -m tests.bench.functions [--tasks N] [--rounds N]

One worker at concurrency 64 drains backlogs that were enqueued by kind and JSON. The two handlers take short
turns in the same process, so that a change in the machine's speed affects both. The figures are medians.
Exit code 1 if a function runs at less than 0.9 of the other's rate.
"""

import argparse
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

from chronosd import Inspector
from chronosd.cli.bench.harness import QUEUE, Harness, cpu_s, worker_pids

HANDLERS = """
import os
from dataclasses import dataclass
from pathlib import Path
from chronosd import Kind, Task, handler
from chronosd.cli.bench.handlers import VARIABLE, Tally

starts = Tally(Path(os.environ[VARIABLE])).starts

@dataclass
class Args:
    i: int
    language: str
    urgent: bool

@Kind("async task").handler
async def async_task(task: Task[Args]) -> None:
    starts[task.args.i] += 1

@handler("async function")
async def async_function(i: int, language: str, urgent: bool) -> None:
    starts[i] += 1

@Kind("sync task").handler
def sync_task(task: Task[Args]) -> None:
    starts[task.args.i] += 1

@handler("sync function")
def sync_function(i: int, language: str, urgent: bool) -> None:
    starts[i] += 1
"""
MIN_RATIO = 0.9


def measure(harness: Harness, daemon: subprocess.Popen[bytes], kind: str, tasks: int) -> tuple[float, float]:
    """Tasks per second, and the worker's CPU microseconds per task."""
    inspector = Inspector.sharing(harness.client)
    inspector.pause(QUEUE)
    harness.tally.clear(tasks)
    harness.client.enqueue_many((kind, {"i": i, "language": "en", "urgent": True}) for i in range(tasks))
    pids, early = worker_pids(daemon.pid), harness.tally.done(tasks)
    inspector.resume(QUEUE)
    began = harness.wait_done(daemon, early + 1, tasks, 0.002)
    left, used_s = tasks - harness.tally.done(tasks), cpu_s(pids)
    ended = harness.wait_done(daemon, tasks, tasks, 0.002)
    return left / (ended - began), (cpu_s(pids) - used_s) / left * 1e6


def compare(harness: Harness, daemon: subprocess.Popen[bytes], sort: str, tasks: int, rounds: int) -> float:
    """Prints both handlers' figures and returns the ratio of their rates."""
    runs: dict[str, list[tuple[float, float]]] = {"task": [], "function": []}
    for turn in range(rounds):
        for form in sorted(runs, reverse=turn % 2 == 1):
            runs[form].append(measure(harness, daemon, f"{sort} {form}", tasks))
    for form, found in runs.items():
        rate, cost_us = map(median, zip(*found, strict=True))
        print(f"{sort} {form}: {rate:,.0f} tasks/s, {cost_us:.1f} us of worker CPU per task")
    ratio = median(ours[0] / theirs[0] for ours, theirs in zip(runs["function"], runs["task"], strict=True))
    print(f"{sort} function / task: {ratio:.2f}")
    return ratio


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--tasks", type=int, default=20_000)
    parser.add_argument("--rounds", type=int, default=11)
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="chronosd-functions-") as name, Harness(Path(name)) as harness:
        (harness.folder / "compared.py").write_text(HANDLERS)
        with harness.daemon(workers=1, concurrency=64, handlers=["compared"], pythonpath=[name]) as daemon:
            harness.client.enqueue("sync task", {"i": 0, "language": "en", "urgent": True})
            harness.wait_empty(daemon)  # the worker is up
            ratios = [compare(harness, daemon, sort, given.tasks, given.rounds) for sort in ("async", "sync")]
    return 0 if min(ratios) >= MIN_RATIO else 1


if __name__ == "__main__":
    sys.exit(main())
