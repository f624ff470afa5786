#!/usr/bin/env python3
"""Measures how accurate ``chronosd profile`` is, and what it costs. Takes about three minutes.

    python -m tests.bench.profiler [--only shares|cost] [--seconds N]

`shares` compares a line's share in the profile with the share that the handler has timed itself. `cost` is
the CPU time that a profile adds to a worker with 500 waiting tasks, and to its supervisor.
"""

import argparse
import json
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil

from chronosd import Client
from chronosd.broker.embedded.server import EmbeddedServer
from tests.support.apps.profiled import COMPUTES, SETUPS, WAITS, start_job, true_shares
from tests.support.daemons.daemon import Daemon
from tests.support.waiting import wait_until

TASKS = 500
WAITING = """
import asyncio, time

async def coroutines(task):
    await asyncio.gather(asyncio.sleep(600), asyncio.sleep(600))

def threads(task):
    time.sleep(600)

async def to_thread(task):
    await asyncio.to_thread(time.sleep, 600)
"""


@contextmanager
def new_daemon() -> Iterator[Daemon]:
    with (
        tempfile.TemporaryDirectory(prefix="chronosd-profiler-") as folder,
        EmbeddedServer(Path(folder, "state")) as server,
        Daemon(Path(folder, "daemon"), redis_url=server.url, namespace="chronos") as daemon,
    ):
        yield daemon


def measure_shares(setup: str, seconds: int) -> str:
    with new_daemon() as daemon:
        start_job(daemon, setup)
        wait_until((daemon.directory / "truth").exists)
        lines = json.loads(daemon.run_command("profile", "--json", f"--seconds={seconds}").stdout)["lines"]
        computing, waiting = true_shares(daemon.directory, time.monotonic() - seconds)
    total, cells = sum(line["amount"] for line in lines), []
    for source, state, share in ((COMPUTES, "computing", computing), (WAITS, "waiting", waiting)):
        shown = sum(line["states"].get(state, 0) for line in lines if source in line["source"]) / total
        cells.append(f"{state}: true {share:.0%}, shown {shown:.0%}")
    return "; ".join(cells)


def measure_cost(kind: str, seconds: int) -> str:
    with new_daemon() as daemon, Client(daemon.redis_url) as client:
        daemon.write_handlers(WAITING)
        daemon.write_config({"handlers": {kind: f"handlers:{kind}"}, "concurrency": TASKS})
        daemon.start()
        client.enqueue_many([(kind, None)] * TASKS)
        wait_until(lambda: daemon.ask("status")["workers"][0]["tasks"].get("running") == TASKS)
        daemon.ask("profile", seconds=1)  # imports the profiler
        processes = [psutil.Process(pid) for pid in (*daemon.worker_pids(), daemon.pid)]

        def percents(wait: Callable[[], object]) -> list[float]:
            before = [sum(process.cpu_times()[:2]) for process in processes]
            wait()
            return [
                100 * (sum(p.cpu_times()[:2]) - s) / seconds for p, s in zip(processes, before, strict=True)
            ]

        idle, busy = (
            percents(lambda: time.sleep(seconds)),
            percents(lambda: daemon.ask("profile", seconds=seconds)),
        )
    return f"worker {busy[0] - idle[0]:+.1f} %, supervisor {busy[1] - idle[1]:+.1f} % of a core"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--only", choices=("shares", "cost"))
    parser.add_argument("--seconds", type=int, default=10)
    options = parser.parse_args()
    parts = {
        "shares": (measure_shares, SETUPS),
        "cost": (measure_cost, ("coroutines", "threads", "to_thread")),
    }
    for part, (measure, cases) in parts.items():
        for case in cases if options.only in (None, part) else ():
            print(f"{case:<14}{measure(case, options.seconds)}; load {os.getloadavg()[0]:.1f}", flush=True)


if __name__ == "__main__":
    main()
