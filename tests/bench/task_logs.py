#!/usr/bin/env python3
"""Compares the rate of empty tasks, and of tasks that log one line, with that of another installation.

    python -m tests.bench.task_logs OTHER/bin/python [--tasks N] [--rounds N] [--concurrency N] [--empty]

Each installation has a server, and a daemon with one worker that logs to a file. They take
short turns, so that a change in the machine's speed affects both. The figures are medians.
Exit code 1 if a kind runs at less than 0.95 of the other installation's rate.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

import yaml

from chronosd.cli.bench.handlers import VARIABLE
from chronosd.cli.bench.harness import NAMESPACE, QUEUE, Harness
from tests.bench.functions import measure

HANDLERS = """
import logging, os
from pathlib import Path
import structlog
from chronosd import handler
from chronosd.cli.bench.handlers import VARIABLE, Tally

starts = Tally(Path(os.environ[VARIABLE])).starts
standard, structured = logging.getLogger("shop"), structlog.get_logger()
"""
HANDLER = """
@handler("{sort} {name}")
{keyword} {sort}_{name}(i: int, language: str, urgent: bool) -> None:
    {statement}
    starts[i] += 1
"""
SORTS = {"async": "async def", "sync": "def"}
STATEMENTS = {
    "empty": "pass",
    "logging": "standard.info('sending mail %d in %s', i, language)",
    "structlog": "structured.info('sending mail', number=i, language=language)",
}
MIN_RATIO = 0.95

Side = tuple[Harness, "subprocess.Popen[bytes]"]


@contextmanager
def side(python: str, concurrency: int) -> Iterator[Side]:
    """A server, and a daemon that this interpreter runs."""
    with tempfile.TemporaryDirectory(prefix="chronosd-logs-") as name, Harness(Path(name)) as harness:
        handlers = (
            HANDLER.format(sort=sort, keyword=keyword, name=name, statement=statement)
            for sort, keyword in SORTS.items()
            for name, statement in STATEMENTS.items()
        )
        (harness.folder / "compared.py").write_text(HANDLERS + "".join(handlers))
        config = {"redis": harness.server.url, "namespace": NAMESPACE, "queues": [QUEUE]}
        config |= {"workers": 1, "concurrency": concurrency, "handlers": ["compared"], "pythonpath": [name]}
        (harness.folder / "chronos.yaml").write_text(yaml.safe_dump(config))
        env = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"}
        env |= {VARIABLE: str(harness.folder / "tally"), "RUNTIME_DIRECTORY": str(harness.folder / "run")}
        (harness.folder / "daemon").mkdir()
        words = [python, "-m", "chronosd", "run", "-c", "chronos.yaml"]
        with (
            (harness.folder / "daemon" / "daemon.log").open("ab") as log,
            subprocess.Popen(words, cwd=name, env=env, stdout=log, stderr=log) as daemon,
        ):
            try:
                harness.client.enqueue("sync empty", {"i": 0, "language": "en", "urgent": True})
                harness.wait_empty(daemon)  # the worker is up
                yield harness, daemon
            finally:
                daemon.terminate()


def compare(sides: list[Side], kind: str, tasks: int, rounds: int) -> float:
    """Prints the figures of a kind, and returns the ratio of the first side's rate to the second's."""
    runs: list[list[tuple[float, float]]] = [[], []]
    for turn in range(rounds):
        for index in (0, 1) if turn % 2 else (1, 0):
            harness, daemon = sides[index]
            runs[index].append(measure(harness, daemon, kind, tasks))
            harness.wait_empty(daemon)
            os.truncate(harness.folder / "daemon" / "daemon.log", 0)
    (rate, cost_us), (other_rate, other_us) = (map(median, zip(*found, strict=True)) for found in runs)
    ratio = median(ours[0] / theirs[0] for ours, theirs in zip(*runs, strict=True))
    print(
        f"{kind:16} {ratio:.2f}: {rate:,.0f} against {other_rate:,.0f} tasks/s,"
        f" {cost_us:.1f} against {other_us:.1f} us of worker CPU per task"
    )
    return ratio


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("python", help="the interpreter of the other installation")
    parser.add_argument("--tasks", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=11)
    parser.add_argument("--concurrency", type=int, default=64)
    parser.add_argument("--empty", action="store_true", help="only the tasks that log nothing")
    given = parser.parse_args()
    with ExitStack() as stack:
        pythons = (sys.executable, os.path.abspath(given.python))
        sides = [stack.enter_context(side(python, given.concurrency)) for python in pythons]
        kinds = [f"{sort} {name}" for name in (["empty"] if given.empty else STATEMENTS) for sort in SORTS]
        ratios = [compare(sides, kind, given.tasks, given.rounds) for kind in kinds]
    return 0 if min(ratios) >= MIN_RATIO else 1


if __name__ == "__main__":
    sys.exit(main())
