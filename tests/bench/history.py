#!/usr/bin/env python3
"""Measures what the key `history` costs: bytes per record, the rate of empty tasks, and the time of a search.

    python -m tests.bench.history [--tasks N] [--rounds N] [--concurrency N]

Two daemons, with and without the key, each have one worker and a server. They take short turns, so that a
change in the machine's speed affects both. The figures are medians. For the cost without the key, see
tests.bench.bytecodes.

Exit code 1 if a record takes 300 bytes, a full history over 1.2 times max_size, a search of it a second, or
if the rate falls below 0.7 of the rate without the key.
"""

import argparse
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import Any

from chronosd import Inspector
from chronosd.broker.commands import redis_command
from chronosd.broker.tasks.ended import add_ended, read_entries
from chronosd.cli.bench.harness import Harness
from chronosd.config.schema import HistoryConfig
from tests.bench.task_logs import Side, compare

HANDLERS = """
import os
from pathlib import Path
from chronosd import handler
from chronosd.cli.bench.handlers import VARIABLE, Tally

starts = Tally(Path(os.environ[VARIABLE])).starts

@handler("async empty")
async def async_empty(i: int, language: str, urgent: bool) -> None:
    starts[i] += 1

@handler("sync empty")
def sync_empty(i: int, language: str, urgent: bool) -> None:
    starts[i] += 1

@handler("billing.send_invoice")
async def send_invoice(customer: str, number: int) -> str:
    return f"sent {number}"
"""
MAX_SIZE = 8 << 20
MAX_BYTES = 300
MAX_OVERSHOOT = 1.2
MAX_SEARCH_S = 1.0
MIN_RATIO = 0.7
TO_FILL = 400_000


@contextmanager
def side(concurrency: int, **keys: Any) -> Iterator[Side]:
    """A server, and a daemon with these keys."""
    with tempfile.TemporaryDirectory(prefix="chronosd-history-") as name, Harness(Path(name)) as harness:
        (harness.folder / "measured.py").write_text(HANDLERS)
        keys |= {"handlers": ["measured"], "pythonpath": [name]}
        with harness.daemon(workers=1, concurrency=concurrency, **keys) as daemon:
            send_invoices(harness, 1)
            harness.wait_empty(daemon)  # the worker is up
            yield harness, daemon


def send_invoices(harness: Harness, count: int) -> None:
    arguments = ({"customer": f"customer-{n}", "number": n} for n in range(count))
    harness.client.enqueue_many(("billing.send_invoice", args) for args in arguments)


def is_small_and_quick(harness: Harness, label: str) -> bool:
    """Prints the size of a full history, and the time of a search that reads all of it."""
    used: Any = harness.runner.run(redis_command("MEMORY", "USAGE", harness.queue.ended, "SAMPLES", 0))
    inspector, times = Inspector.sharing(harness.client), []
    for _ in range(5):
        began = time.monotonic()
        records = inspector.ended_tasks(text="nobody").seen
        times.append(time.monotonic() - began)
    print(
        f"{label}: {records:,} records of {used / records:.0f} bytes, {used / MAX_SIZE:.2f} of max_size;"
        f" a search takes {median(times):.2f} s"
    )
    return used / records < MAX_BYTES and used <= MAX_OVERSHOOT * MAX_SIZE and median(times) < MAX_SEARCH_S


def fill(harness: Harness, daemon: subprocess.Popen[bytes]) -> None:
    """Runs ten times as many tasks as the history holds."""
    for _ in range(TO_FILL // 10_000):
        send_invoices(harness, 10_000)
        harness.wait_empty(daemon)


def store_singly(harness: Harness) -> None:
    """Adds the records again with an entry for each, as a worker without a backlog does."""
    for entry in harness.runner.run(read_entries(harness.queue, "+", TO_FILL)):
        lines = entry.records.encode().split(b"\n")
        config = HistoryConfig(max_size=MAX_SIZE)
        harness.runner.run_many(
            [command for line in lines for command in add_ended(harness.queue, config, [line])]
        )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--tasks", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=11)
    parser.add_argument("--concurrency", type=int, default=64)
    given = parser.parse_args()
    with ExitStack() as stack:
        settings = ({"history": {"max_size": MAX_SIZE}}, {})
        sides = [stack.enter_context(side(given.concurrency, **keys)) for keys in settings]
        kinds = ("async empty", "sync empty")
        results = [compare(sides, kind, given.tasks, given.rounds) >= MIN_RATIO for kind in kinds]
        harness, daemon = sides[0]
        fill(harness, daemon)
        results.append(is_small_and_quick(harness, "in batches"))
        store_singly(harness)
        results.append(is_small_and_quick(harness, "singly"))
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
