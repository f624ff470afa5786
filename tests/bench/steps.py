#!/usr/bin/env python3
"""Kills workers while their handlers run steps, and counts what was done twice.

    python -m tests.bench.steps kill [--sync] [--tasks N] [--redis URL]
    python -m tests.bench.steps cursor [--rows N] [--kills N] [--redis URL]
    python -m tests.bench.steps cost [--redis URL]

``kill``: tasks of five steps, while a worker gets SIGKILL every 300 ms, until ten are left. ``cursor``: a
long loop whose worker is killed again and again. ``cost``: microseconds a step. Exit code 1 if a step
was called again after the handler had its value, if two values came of one step, or if anything was left out.
"""

import argparse
import contextlib
import mmap
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

import psutil

from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.cli.toolkit.private_daemon import home, private_daemon
from chronosd.client.client import Client

HANDLERS = """
import asyncio, mmap, os, random, time

log = os.open(os.environ["STEPS_DIRECTORY"] + "/log", os.O_WRONLY | os.O_APPEND | os.O_CREAT)

def note(task, *words):
    os.write(log, (" ".join([task.id, *map(str, words)]) + "\\n").encode())

async def work(task, name):
    note(task, name, "called")
    await asyncio.sleep(0.02)
    value = random.getrandbits(40)
    note(task, name, "returned")
    return value

def work_sync(task, name):
    note(task, name, "called")
    time.sleep(0.02)
    value = random.getrandbits(40)
    note(task, name, "returned")
    return value

async def five(task):
    for name in "abcde":
        note(task, name, "got", await task.step(name, work, task, name))
    note(task, "-", "done")

def five_sync(task):
    for name in "abcde":
        note(task, name, "got", task.step(name, work_sync, task, name))
    note(task, "-", "done")

async def rows(task):
    with open(os.environ["STEPS_DIRECTORY"] + "/rows", "r+b") as file:
        seen = mmap.mmap(file.fileno(), 0)
    for row in range(task.cursor or 0, len(seen)):
        seen[row] = min(seen[row] + 1, 255)
        task.cursor = row + 1
        task.progress(row + 1, len(seen), "rows")
        await asyncio.sleep(0)
    note(task, "-", "done")

async def nothing():
    return 1

def nothing_sync():
    return 1

class Took:
    def __init__(self, count):
        self.count = count
    def __enter__(self):
        self.began = time.perf_counter(), time.process_time()
        return self
    def __exit__(self, *error):
        ended = time.perf_counter(), time.process_time()
        self.us = "/".join(f"{(b - a) / self.count * 1e6:.1f}" for a, b in zip(self.began, ended))

async def cost(task):
    with Took(1000) as alone:
        for n in range(1000):
            await task.step(f"s{n}", nothing)
    with Took(1000) as together:
        for n in range(10):
            await asyncio.gather(*(task.step(f"g{n}-{i}", nothing) for i in range(100)))
    with Took(10000) as both:
        for n in range(10000):
            task.cursor = n
            task.progress(n, 10000, "rows")
    note(task, alone.us, together.us, both.us)

def cost_sync(task):
    with Took(1000) as alone:
        for n in range(1000):
            task.step(f"s{n}", nothing_sync)
    note(task, alone.us)
"""
KINDS = ("five", "five_sync", "rows", "cost", "cost_sync")
KILL_EVERY_S = 0.3
LIMIT_S = 300.0


class Run:
    """A daemon, and what its handlers note."""

    def __init__(self, folder: Path, client: Client, daemon: subprocess.Popen[bytes]) -> None:
        self.folder = folder
        self.client = client
        self._daemon = daemon
        self.kills = 0

    def notes(self) -> list[list[str]]:
        """The lines of all handlers, in the order in which they were written."""
        path = self.folder / "log"
        return [line.split() for line in path.read_text().splitlines()] if path.exists() else []

    def done(self) -> int:
        """How many tasks have ended."""
        return len({words[0] for words in self.notes() if words[-1] == "done"})

    def kill_worker(self) -> None:
        """Kills one, if there is any."""
        workers = [one for one in psutil.Process(self._daemon.pid).children() if "worker" in one.name()]
        if workers:
            with contextlib.suppress(ProcessLookupError):
                os.kill(random.choice(workers).pid, signal.SIGKILL)
                self.kills += 1

    def wait(self, tasks: int) -> None:
        """Waits until so many tasks have ended."""
        until = time.monotonic() + LIMIT_S
        while self.done() < tasks:
            if time.monotonic() > until:
                raise SystemExit(f"only {self.done()} of {tasks} tasks ended within {LIMIT_S:g} s")
            time.sleep(0.1)


@contextlib.contextmanager
def running(url: str | None) -> Iterator[Run]:
    """A daemon with two workers, on a server of its own unless there is a URL."""
    with tempfile.TemporaryDirectory(prefix="chronosd-steps-") as name, contextlib.ExitStack() as stack:
        folder = Path(name)
        (folder / "stepping.py").write_text(HANDLERS)
        url = url or stack.enter_context(EmbeddedServer(folder / "state")).url
        namespace = f"steps-{os.getpid()}"
        config = {
            "namespace": namespace,
            "redis": url,
            "pythonpath": [str(folder), home("chronosd")],
            "workers": 2,
            "concurrency": 16,
            "max_crashes": 1000,
            "retry": {"base": "100ms", "cap": "1s"},
            "queues": {"default": 1},
            "handlers": {kind: f"stepping:{kind}" for kind in KINDS},
        }
        client = stack.enter_context(Client(url, namespace=namespace))
        env = {"STEPS_DIRECTORY": str(folder)}
        yield Run(folder, client, stack.enter_context(private_daemon(folder, config, env)))


def kill(run: Run, kind: str, tasks: int) -> bool:
    """Returns whether no step was repeated whose value its handler had."""
    run.client.enqueue_many([(kind, {}, {"max_retry": 100_000})] * tasks)
    while run.done() < tasks - 10:
        time.sleep(KILL_EVERY_S)
        run.kill_worker()
    run.wait(tasks)
    last: dict[tuple[str, str], str] = {}
    values: dict[tuple[str, str], set[str]] = defaultdict(set)
    repeated: Counter[str] = Counter()
    for task, step, event, *value in run.notes():
        if event == "called" and (task, step) in last:
            repeated[last[task, step]] += 1
        last[task, step] = event
        values[task, step].update(value)
    differing = sum(len(seen) > 1 for seen in values.values())
    print(
        f"{kind}: {run.kills} kills, {run.done()} tasks done; called again: {repeated['called']} killed"
        f" inside, {repeated['returned']} killed before the value was stored,"
        f" {repeated['got']} after the handler had it; {differing} steps with two values"
    )
    return not repeated["got"] and not differing


def cursor(run: Run, rows: int, kills: int) -> bool:
    """Returns whether no row was left out."""
    path = run.folder / "rows"
    path.write_bytes(bytes(rows))
    run.client.enqueue("rows", {}, max_retry=100_000)
    with path.open("r+b") as file:
        seen = mmap.mmap(file.fileno(), 0)
        while run.kills < kills and not run.done():
            reached = rows * (run.kills + 1) // (kills + 1)
            while not seen[reached]:
                time.sleep(0.001)
            run.kill_worker()
        run.wait(1)
        counts = Counter(seen[:])
    twice = rows - counts[0] - counts[1]
    print(f"cursor: {run.kills} kills, {rows} rows; {twice} done twice or more, {counts[0]} left out")
    return not counts[0]


def cost(run: Run) -> bool:
    """Prints microseconds, and how many of them the worker computed: on a busy machine it waits, too."""
    for kind in ("cost", "cost_sync") * 3:
        task = run.client.enqueue(kind).id
        while not (found := [words for words in run.notes() if words[0] == task]):
            time.sleep(0.05)
        names = ("one after another", "100 in a gather", "cursor and progress")
        print(kind, ", ".join(f"{name} {us} us" for name, us in zip(names, found[0][1:], strict=False)))
    return True


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("what", choices=("kill", "cursor", "cost"))
    parser.add_argument("--sync", action="store_true")
    parser.add_argument("--tasks", type=int, default=1000)
    parser.add_argument("--rows", type=int, default=100_000)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--redis", metavar="URL")
    given = parser.parse_args()
    with running(given.redis) as run:
        if given.what == "kill":
            is_good = kill(run, "five_sync" if given.sync else "five", given.tasks)
        elif given.what == "cursor":
            is_good = cursor(run, given.rows, given.kills)
        else:
            is_good = cost(run)
    return 0 if is_good else 1


if __name__ == "__main__":
    sys.exit(main())
