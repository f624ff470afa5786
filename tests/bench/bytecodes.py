#!/usr/bin/env python3
"""Counts the bytecodes that an empty async task takes in the worker's loop, also in other checkouts.

    python -m tests.bench.bytecodes [CHECKOUT...] [--tasks N] [--rounds N] [--concurrency N] [--functions N]

Each checkout runs a daemon with one worker on this interpreter, and works off a backlog while its event loop
is traced. The count includes a task's share of the cycles and timers, so it varies by a few bytecodes with
the machine's speed; a rate varies by tens of percent. Counts of different Python versions are not comparable.
The figures are medians.

Exit code 1 if this checkout takes over 1 % more than the first of the others.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import yaml

from chronosd.cli.bench.harness import NAMESPACE, QUEUE, Harness, payload
from tests.support.paths import CHECKOUT

HANDLERS = Path(__file__).with_name("bytecode_code")
MAX_RATIO = 1.01
UNCOUNTED = 1000
"""Tasks before and after the counted ones, so that the worker is in a steady backlog."""


@contextmanager
def daemon_of(checkout: Path, harness: Harness, concurrency: int | str) -> Iterator[subprocess.Popen[bytes]]:
    """Runs the daemon of a checkout for the time of the block."""
    config = {
        "redis": harness.server.url,
        "namespace": NAMESPACE,
        "queues": {QUEUE: 1},
        "workers": 1,
        "concurrency": concurrency,
        "handlers": {kind: f"counted:{kind}" for kind in ("begin", "empty", "end")},
    }
    folder = harness.folder / "daemon"
    folder.mkdir()
    (folder / "chronos.yaml").write_text(yaml.safe_dump(config))
    env = os.environ | {
        "PYTHONPATH": f"{checkout}:{HANDLERS}",
        "RUNTIME_DIRECTORY": str(harness.folder / "run"),
    }
    words = [sys.executable, "-m", "chronosd", "run", "-c", "chronos.yaml"]
    with (
        (folder / "daemon.log").open("ab") as log,
        subprocess.Popen(words, cwd=folder, env=env, stdout=log, stderr=log) as daemon,
    ):
        try:
            yield daemon
        finally:
            daemon.terminate()


def count(checkout: Path, tasks: int, concurrency: int | str) -> Counter[str]:
    """The bytecodes of all counted tasks together, by function."""
    with tempfile.TemporaryDirectory(prefix="chronosd-bytecodes-") as name, Harness(Path(name)) as harness:
        report = harness.folder / "counts.json"
        harness.fill(UNCOUNTED, "empty")
        harness.client.enqueue("begin", payload(0))
        harness.fill(tasks, "empty")
        harness.client.enqueue("end", str(report))
        harness.fill(UNCOUNTED, "empty")
        with daemon_of(checkout, harness, concurrency) as daemon:
            harness.wait_empty(daemon)
        found = json.loads(report.read_text())
    if Path(found["package"]) != checkout / "chronosd":
        sys.exit(f"{checkout} is no checkout of chronosd: the daemon ran {found['package']}")
    return Counter(found["counts"])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("others", nargs="*", type=Path, metavar="CHECKOUT")
    parser.add_argument("--tasks", type=int, default=5000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--concurrency", default="64", help="a number, or auto")
    parser.add_argument("--functions", type=int, default=0, help="also list so many of the costliest")
    given = parser.parse_args()
    concurrency = int(given.concurrency) if given.concurrency.isdigit() else given.concurrency
    totals = []
    for checkout in (path.resolve() for path in (CHECKOUT, *given.others)):
        rounds = [count(checkout, given.tasks, concurrency) for _ in range(given.rounds)]
        rounds.sort(key=Counter.total)
        least, middle, most = (rounds[index].total() / given.tasks for index in (0, len(rounds) // 2, -1))
        print(f"{middle:,.0f} bytecodes per task ({least:,.0f} to {most:,.0f}): {checkout}")
        for function, bytecodes in rounds[len(rounds) // 2].most_common(given.functions):
            print(f"{bytecodes / given.tasks:9.1f}  {function}")
        totals.append(middle)
    return int(len(totals) > 1 and totals[0] > MAX_RATIO * totals[1])


if __name__ == "__main__":
    sys.exit(main())
