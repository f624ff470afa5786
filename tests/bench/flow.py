#!/usr/bin/env python3
"""What keys and their limits cost, as ratios within one run.

    python -m tests.bench.flow [--quick] [rate] [backlog] [latency] [kill]

``rate``: tasks a second with 1, 100 and 50,000 keys against a plain queue. ``backlog``: the server's CPU time
for a task while a million wait against 100,000. ``latency``: from the enqueue call to the handler in an idle
queue with limits against a plain one. Handlers do nothing, and one worker runs 64 at a time. A shared
machine's speed changes within minutes, so both sides of ``rate`` and ``backlog`` are measured in alternating
turns, and a ratio is the median of those of the turns. Exit code 1 if a ratio misses its bound; ``--quick``
takes a tenth of the tasks, and only prints.

``kill`` needs two free cores. Two workers run tasks of 0.1 s of CPU time, under a limit of two at a time, and
one worker is killed. Its replacement takes a second to load. The ratio compares the rates of the next 300
tasks with ``concurrency: auto`` and with 1.
"""

import argparse
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from chronosd import Task
from chronosd.broker.commands import redis_command
from chronosd.broker.key_limits import KeyLimit, KeyLimits
from chronosd.broker.tasks.index import maintain_index, store_key_limits
from chronosd.cli.bench.handlers import noop_sync
from chronosd.cli.bench.harness import LIMIT_S, QUEUE, Harness, cpu_s, payload
from tests.support.paths import CHECKOUT

CONCURRENCY = 64
POLL_S = 0.005
BACKLOG_KEYS = 1000
WARM_UP = 5
RATE_TURNS = 3
BACKLOG_TURNS = 7


@dataclass(frozen=True, slots=True)
class Ratio:
    """A figure as a multiple of the one it is compared with."""

    name: str
    figures: str
    value: float
    least: float = 0.0
    most: float = float("inf")

    @property
    def is_met(self) -> bool:
        return self.least <= self.value <= self.most

    def __str__(self) -> str:
        bound = f"at least {self.least:g}" if self.least else f"at most {self.most:g}"
        missed = "" if self.is_met else "  MISSED"
        return f"{self.name:<38} {self.figures:<64} {self.value:5.2f} ({bound}){missed}"


def settings(keys: int, is_limited: bool) -> dict[str, Any]:
    """The queue's configuration. The limit is checked for every task, and leaves the worker enough to do."""
    return {"per_key": {"max_in_flight": max(2, 8 * CONCURRENCY // keys)}} if is_limited else {}


def label(keys: int, is_limited: bool) -> str:
    return f"{keys:,} key{'s' * (keys > 1)}{', max_in_flight' * is_limited}"


def spread(ratios: Sequence[float]) -> str:
    return f"turns {min(ratios):.2f} to {max(ratios):.2f}"


def fill(harness: Harness, count: int, keys: int) -> None:
    """Enqueues a backlog; without keys if ``keys`` is 0."""
    harness.client.enqueue_many(
        ("bench:async", payload(i), {"key": f"customer-{i % keys}"} if keys else {}) for i in range(count)
    )


def server_cpu_s(harness: Harness) -> float:
    assert harness.server.pid is not None
    return cpu_s([harness.server.pid])


def drain(harness: Harness, count: int, keys: int = 0, is_limited: bool = False) -> tuple[float, float]:
    """Tasks a second from the first start to the last, and the server's microseconds for each.

    Both include the indexing of the backlog, which a daemon does before its worker begins.
    """
    harness.clear(count)
    fill(harness, count, keys)
    before_s = server_cpu_s(harness)
    with harness.daemon(
        workers=1, concurrency=CONCURRENCY, queues={QUEUE: settings(keys, is_limited)}
    ) as daemon:
        indexing_s = wait_indexed(harness) if keys else 0.0
        began, first = harness.wait_done(daemon, 1, count, POLL_S), harness.tally.done(count)
        ended = harness.wait_done(daemon, count, count, POLL_S)
        return 1 / ((ended - began) / (count - first) + indexing_s / count), (
            server_cpu_s(harness) - before_s
        ) / count * 1e6


def rate(harness: Harness, scale: float) -> Iterator[Ratio]:
    """In each turn the plain queue runs between the two that are compared with it."""
    count = int(100_000 * scale)
    for keys in (1, 100, count // 2):
        turns = [
            (drain(harness, count, keys), drain(harness, count), drain(harness, count, keys, is_limited=True))
            for _ in range(RATE_TURNS)
        ]
        unlimited, plains, limited = zip(*turns, strict=True)
        plain_rate, plain_us = map(statistics.median, zip(*plains, strict=True))
        for is_limited, runs in ((False, unlimited), (True, limited)):
            keyed_rate, keyed_us = map(statistics.median, zip(*runs, strict=True))
            ratios = [keyed[0] / other[0] for keyed, other in zip(runs, plains, strict=True)]
            figures = f"{keyed_rate:,.0f} / {plain_rate:,.0f} a second, {keyed_us:.1f} / {plain_us:.1f} us"
            name = f"rate, {label(keys, is_limited)}"
            yield Ratio(name, f"{figures}, {spread(ratios)}", statistics.median(ratios), least=0.5)


def wait_indexed(harness: Harness) -> float:
    """Waits until the index covers the whole stream. Returns the seconds since it had its first entries."""
    ((newest, _),) = harness.runner.run(
        redis_command("XREVRANGE", harness.queue.stream, "+", "-", "COUNT", 1)
    )
    until = time.monotonic() + LIMIT_S
    began = time.monotonic()
    while (cursor := harness.runner.run(redis_command("HGET", harness.queue.flow, "cursor"))) != newest:
        if cursor is None:
            began = time.monotonic()
        if time.monotonic() > until:
            raise SystemExit(f"the backlog is not indexed after {LIMIT_S:g} s")
        time.sleep(POLL_S)
    return time.monotonic() - began


def length(harness: Harness) -> int:
    return int(harness.runner.run(redis_command("XLEN", harness.queue.stream)))


def wait_length(harness: Harness, most: int) -> int:
    """Waits until the stream has no more entries than this, and returns their number."""
    until = time.monotonic() + LIMIT_S
    while (found := length(harness)) > most:
        if time.monotonic() > until:
            raise SystemExit(f"{found - most} tasks have not run after {LIMIT_S:g} s")
        time.sleep(10 * POLL_S)
    return found


def cost_us(harness: Harness, waiting: int, sample: int) -> float:
    """One turn: fills the backlog up. The server's microseconds for a task, once all are indexed."""
    fill(harness, waiting - length(harness), BACKLOG_KEYS)
    while (state := harness.runner.run(maintain_index(harness.queue))) and state.is_behind:
        pass
    with harness.daemon(workers=1, concurrency=CONCURRENCY, queues={QUEUE: settings(BACKLOG_KEYS, True)}):
        first, before_s = wait_length(harness, waiting - 1), server_cpu_s(harness)
        last = wait_length(harness, first - sample)
        return (server_cpu_s(harness) - before_s) / (first - last) * 1e6


def backlog(harness: Harness, scale: float) -> Iterator[Ratio]:
    """Each backlog has a server of its own."""
    few, many, sample = (int(count * scale) for count in (100_000, 1_000_000, 20_000))
    limits = KeyLimits(KeyLimit(**settings(BACKLOG_KEYS, True)["per_key"]))
    harness.clear(0)
    with tempfile.TemporaryDirectory(prefix="chronosd-flow-") as folder, Harness(Path(folder)) as other:
        for one in (harness, other):
            one.make_group()
            one.runner.run(store_key_limits(one.queue, limits, may_replace=True))
        turns = [(cost_us(other, many, sample), cost_us(harness, few, sample)) for _ in range(BACKLOG_TURNS)]
    many_us, few_us = map(statistics.median, zip(*turns, strict=True))
    ratios = [with_many / with_few for with_many, with_few in turns]
    figures = f"{many_us:.1f} / {few_us:.1f} us, {spread(ratios)}"
    yield Ratio(f"cost, {many:,} / {few:,} waiting", figures, statistics.median(ratios), most=1.5)


def wait_ms(harness: Harness, daemon: subprocess.Popen[bytes], i: int, **options: Any) -> float:
    """From the enqueue call to the start of the handler."""
    time.sleep(random.uniform(0.004, 0.03))  # until the worker waits again, at no regular interval
    began_ns = time.monotonic_ns()
    harness.client.enqueue("bench:stamp", payload(i), **options)
    harness.wait_done(daemon, i + 1, i + 1, 0.0005)
    return (harness.tally.instants[i] - began_ns) / 1e6


def waits_ms(harness: Harness, count: int, queue: dict[str, Any], **options: Any) -> list[float]:
    harness.clear(count + WARM_UP)
    with harness.daemon(workers=1, concurrency=CONCURRENCY, queues={QUEUE: queue}) as daemon:
        return [wait_ms(harness, daemon, i, **options) for i in range(count + WARM_UP)][WARM_UP:]


def latency(harness: Harness, scale: float) -> Iterator[Ratio]:
    count = max(int(100 * scale), 20)
    plain_ms = statistics.median(waits_ms(harness, count, {}))
    queues = {
        "keys": {},
        "max_in_flight": {"per_key": {"max_in_flight": 2}},
        "ordered": {"per_key": {"ordered": True}},
    }
    for name, queue in queues.items():
        waits = waits_ms(harness, count, queue, key="customer-1")
        keyed_ms = statistics.median(waits)
        figures = f"median {keyed_ms:.2f} / {plain_ms:.2f} ms, longest {max(waits):.1f}"
        yield Ratio(f"latency, {name}", figures, keyed_ms / plain_ms, most=10)


def compute(task: Task[Any]) -> None:
    noop_sync(task)
    until = time.thread_time() + 0.1
    while time.thread_time() < until:
        sum(range(1000))


def rate_after_kill(harness: Harness, count: int, queue: dict[str, Any], concurrency: Any) -> float:
    """Tasks a second. Two keys share the backlog, which outlasts the measurement."""
    before, total = 2 * WARM_UP, 2 * count
    has_keys = "per_key" in queue
    harness.clear(total)
    harness.client.enqueue_many(
        ("compute", payload(i), {"key": i % 2} if has_keys else {}) for i in range(total)
    )
    (harness.folder / "slow_app.py").write_text(
        f"import time\ntime.sleep(1)\nfrom {__spec__.name} import compute"
    )
    code = {"handlers": {"compute": "slow_app:compute"}, "pythonpath": [str(harness.folder), str(CHECKOUT)]}
    with harness.daemon(workers=2, concurrency=concurrency, queues={QUEUE: queue}, **code) as daemon:
        began = harness.wait_done(daemon, before, total, POLL_S)
        children = psutil.Process(daemon.pid).children()
        next(child for child in children if "worker" in " ".join(child.cmdline())).kill()
        return count / (harness.wait_done(daemon, before + count, total, POLL_S) - began)


def kill(harness: Harness, scale: float) -> Iterator[Ratio]:
    queues = {
        "per_kind": {"per_kind": {"compute": {"max_in_flight": 2}}},
        "per_key": {"per_key": {"max_in_flight": 1}},
        "ordered": {"per_key": {"ordered": True}},
        "max_in_flight": {"max_in_flight": 2},
    }
    for name, queue in queues.items():
        auto, single = (rate_after_kill(harness, int(300 * scale), queue, setting) for setting in ("auto", 1))
        yield Ratio(f"after a kill, {name}", f"{auto:.1f} / {single:.1f} a second", auto / single, least=0.9)


MEASUREMENTS = {"rate": rate, "backlog": backlog, "latency": latency, "kill": kill}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("what", nargs="*", help="the measurements; by default all")
    parser.add_argument("--quick", action="store_true")
    given = parser.parse_args()
    if unknown := set(given.what) - set(MEASUREMENTS):
        parser.error(f"no such measurement: {', '.join(sorted(unknown))}")
    is_met = True
    with tempfile.TemporaryDirectory(prefix="chronosd-flow-") as folder, Harness(Path(folder)) as harness:
        for name in given.what or MEASUREMENTS:
            for ratio in MEASUREMENTS[name](harness, 0.1 if given.quick else 1.0):
                print(ratio, flush=True)
                is_met &= ratio.is_met
    return 0 if is_met or given.quick else 1


if __name__ == "__main__":
    sys.exit(main())
