#!/usr/bin/env python3
"""What stays as it is when things grow: rates, lateness and memory of a real daemon on a private server.

    python -m tests.bench.growth [backlog] [queues] [payloads] [delayed] [delayed-queues] [memory]
                                 [--backlog N] [--queues N] [--delayed N] [--tasks N] [--json]

backlog   the rate at which one worker works off a backlog of a million, and of ten thousand
queues    the rate with the same tasks in 50 queues, and in one
payloads  megabytes a second of arguments of a megabyte each, enqueued and run
delayed   a hundred thousand tasks due within one second: how late they start
delayed-queues
          the server's CPU time for each of 20,000 delayed tasks that are due at once in one queue, when the
          daemon serves 1, 100 and 1,000 queues; without what idle polling takes in the same time
memory    private memory of worker and supervisor after every 100,000 of many tasks (--tasks; ten million take
          some ten minutes on an idle machine)

Each is a ratio or a difference within one run. Exits 1 if something grew that must not: a rate fell below
two thirds, memory that rose by more than 4 MiB after the first round, a delayed task that costs more than
three times as much among many queues.
"""

import argparse
import json
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import psutil

from chronosd.broker.commands import redis_command
from chronosd.cli.bench.handlers import CAPACITY
from chronosd.cli.bench.harness import PAD, QUEUE, Harness, payload, worker_pids
from chronosd.cli.bench.report import percentile

Found = dict[str, float]

_POLL_S = 0.002
_WARM = 2_000
_FEW = 10_000
_ROUND = 100_000
_MEGABYTE = 1_000_000
_LARGE = 200
_LEAD_S = 1.0
_MIN_RATIO = 0.66
_MAX_MIB = 4.0
_MAX_COST = 3.0
_IDLE_S = 5.0


def backlog(harness: Harness, args: argparse.Namespace) -> Found:
    few = _rate(harness, {QUEUE: _FEW}, _FEW)
    many = _rate(harness, {QUEUE: args.backlog}, 5 * _FEW)
    return {f"tasks/s of {_FEW}": few, f"tasks/s of {args.backlog}": many, "ratio": many / few}


def queues(harness: Harness, args: argparse.Namespace) -> Found:
    each = 4 * _FEW // args.queues
    one = _rate(harness, {QUEUE: each * args.queues}, each * args.queues)
    many = _rate(harness, {f"q{i:02}": each for i in range(args.queues)}, each * args.queues)
    return {"tasks/s in 1": one, f"tasks/s in {args.queues}": many, "ratio": many / one}


def _rate(harness: Harness, counts: dict[str, int], upto: int) -> float:
    """Tasks a second of one worker, of the first ``upto`` of so many tasks in each queue."""
    total = sum(counts.values())
    harness.clear(min(total, CAPACITY))
    first = 0
    for queue, count in counts.items():
        harness.fill(count, "bench:async", first=first, queue=queue)
        first += count
    # the rewrite of what was enqueued is not what is measured
    while harness.info()["aof_rewrite_in_progress"] != "0":
        time.sleep(0.1)
    with harness.daemon(workers=1, concurrency=64, queues=dict.fromkeys(counts, 1)) as daemon:
        began = harness.wait_done(daemon, _WARM, total, _POLL_S)
        before = harness.tally.done(total)
        ended = harness.wait_done(daemon, min(upto, total), total, _POLL_S)
        return (harness.tally.done(total) - before) / (ended - began)


def payloads(harness: Harness, _args: argparse.Namespace) -> Found:
    harness.clear(_LARGE)
    pad = PAD * (_MEGABYTE // len(PAD))
    began = time.monotonic()
    harness.client.enqueue_many(
        ("bench:async", {"i": i, "pad": pad}, {"queue": QUEUE}) for i in range(_LARGE)
    )
    enqueued_s = time.monotonic() - began
    with harness.daemon(workers=1, concurrency=64) as daemon:
        began = harness.wait_done(daemon, 1, _LARGE, _POLL_S)
        before = harness.tally.done(_LARGE)
        ended = harness.wait_done(daemon, _LARGE, _LARGE, _POLL_S)
    return {"enqueued MB/s": _LARGE / enqueued_s, "run MB/s": (_LARGE - before) / (ended - began)}


def delayed(harness: Harness, args: argparse.Namespace) -> Found:
    count = args.delayed
    harness.clear(count)
    with harness.daemon(workers=1, concurrency=64) as daemon:
        # enqueued for an instant by which all of them are surely stored
        began, wall_ns = time.time(), time.time_ns() - time.monotonic_ns()
        due_from = began + _LEAD_S + count / 10_000
        due_at = [due_from + i / count for i in range(count)]
        harness.client.enqueue_many(
            ("bench:stamp", payload(i), {"queue": QUEUE, "at": datetime.fromtimestamp(at, UTC)})
            for i, at in enumerate(due_at)
        )
        stored_s = time.time() - began
        assert time.time() < due_from, f"it took {stored_s:.1f} s to store them: they were due by then"
        ended = harness.wait_done(daemon, count, count, 0.01)
    # instants are kept in milliseconds, rounded up
    late_ms = [(harness.tally.instants[i] + wall_ns) / 1e6 - at * 1e3 for i, at in enumerate(due_at)]
    return {
        "late p50 ms": percentile(late_ms, 0.5),
        "late p99 ms": percentile(late_ms, 0.99),
        "late max ms": max(late_ms),
        "early ms": max(-min(late_ms), 0.0),
        "tasks/s": count / (ended - (due_from - wall_ns / 1e9)),
    }


def delayed_queues(harness: Harness, _args: argparse.Namespace) -> Found:
    found: Found = {}
    costs = []
    for served in (1, 100, 1000):
        cost_s, idle = _delayed_cost(harness, served, 2 * _FEW)
        costs.append(cost_s)
        found |= {f"us/task with {served}": cost_s * 1e6, f"idle % with {served}": idle * 100}
    return found | {"cost ratio": max(costs[1:]) / costs[0]}


def _delayed_cost(harness: Harness, served: int, count: int) -> tuple[float, float]:
    """The server's CPU seconds for a delayed task, from due to done, and its share of a core while idle."""

    def reading() -> tuple[float, float]:
        info = harness.info()
        return time.monotonic(), float(info["used_cpu_sys"]) + float(info["used_cpu_user"])

    harness.clear(count)
    options = {"queue": QUEUE, "delay": "1h"}
    harness.client.enqueue_many(("bench:async", payload(i), options) for i in range(count))
    harness.runner.run(redis_command("ZUNIONSTORE", "due", 1, harness.queue.scheduled, "WEIGHTS", 0))
    names = [QUEUE, *(f"q{i}" for i in range(1, served))]
    with harness.daemon(workers=1, concurrency=64, queues=dict.fromkeys(names, 1)) as daemon:
        time.sleep(_LEAD_S)
        idle_from, idle_cpu = reading()
        time.sleep(_IDLE_S)
        began, began_cpu = reading()
        harness.runner.run(redis_command("RENAME", "due", harness.queue.scheduled))  # all are due now
        harness.wait_done(daemon, count, count, 0.01)
        ended, ended_cpu = reading()
    idle = (began_cpu - idle_cpu) / (began - idle_from)
    return (ended_cpu - began_cpu - idle * (ended - began)) / count, idle


def memory(harness: Harness, args: argparse.Namespace) -> Found:
    harness.clear(_ROUND)
    rows: list[dict[str, float]] = []
    with harness.daemon(workers=1, concurrency=64) as daemon:
        (worker,) = worker_pids(daemon.pid)
        for turn in range(max(args.tasks // _ROUND, 2)):
            harness.tally.clear(_ROUND)
            harness.fill(_ROUND, "bench:async")
            harness.wait_done(daemon, _ROUND, _ROUND, 0.01)
            harness.wait_empty(daemon)
            assert harness.tally.repeated(_ROUND) == 0
            rows.append({"worker": _private_mib(worker), "supervisor": _private_mib(daemon.pid)})
            if not args.json:
                shown = ", ".join(f"{who} {mib:.1f}" for who, mib in rows[-1].items())
                print(f"  after {(turn + 1) * _ROUND:>10,} tasks: MiB {shown}", flush=True)
        assert worker_pids(daemon.pid) == [worker], "the worker was replaced"
    return {
        "tasks": float(len(rows) * _ROUND),
        **{f"{who} MiB at first": rows[0][who] for who in rows[0]},
        **{f"{who} MiB at the end": rows[-1][who] for who in rows[0]},
        **{f"{who} MiB more": rows[-1][who] - rows[0][who] for who in rows[0]},
    }


def _private_mib(pid: int) -> float:
    return psutil.Process(pid).memory_full_info().uss / 2**20


MEASURES: dict[str, Callable[[Harness, argparse.Namespace], Found]] = {
    "backlog": backlog,
    "queues": queues,
    "payloads": payloads,
    "delayed": delayed,
    "delayed-queues": delayed_queues,
    "memory": memory,
}


def problems(found: dict[str, Found]) -> Iterator[str]:
    """What grew, or fell, and must not."""
    for name, figures in found.items():
        if figures.get("ratio", 1.0) < _MIN_RATIO:
            yield f"{name}: the rate fell to {figures['ratio']:.2f}"
        if figures.get("cost ratio", 1.0) > _MAX_COST:
            yield f"{name}: a task costs {figures['cost ratio']:.1f} times as much"
        if figures.get("early ms", 0.0) > 2.0:
            yield f"{name}: a task started {figures['early ms']:.0f} ms before its time"
        for who in ("worker", "supervisor"):
            if figures.get(f"{who} MiB more", 0.0) > _MAX_MIB:
                yield f"{name}: the {who} grew by {figures[f'{who} MiB more']:.1f} MiB"


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("measures", nargs="*", help=f"of {', '.join(MEASURES)}; by default all")
    parser.add_argument("--backlog", type=int, default=CAPACITY)
    parser.add_argument("--queues", type=int, default=50)
    parser.add_argument("--delayed", type=int, default=100_000)
    parser.add_argument("--tasks", type=int, default=500_000)
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    if unknown := set(args.measures) - set(MEASURES):
        parser.error(f"no measure {', '.join(sorted(unknown))}; there are {', '.join(MEASURES)}")
    found: dict[str, Any] = {}
    folder = Path(tempfile.mkdtemp(prefix="chronosd-growth-"))
    try:
        with Harness(folder) as harness:
            for name in args.measures or MEASURES:
                found[name] = MEASURES[name](harness, args)
                if not args.json:
                    shown = ", ".join(f"{what} {value:,.2f}" for what, value in found[name].items())
                    print(f"{name}: {shown}", flush=True)
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    wrong = list(problems(found))
    if args.json:
        print(json.dumps(found | {"problems": wrong}, indent=1))
    for line in wrong:
        print(line, file=sys.stderr)
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
