#!/usr/bin/env python3
"""What OpenTelemetry spans cost a worker: its CPU time for tasks of 0.1 ms, of which 1 % are sampled.

    python -m tests.bench.spans [--tasks N] [--rounds N] [--work-us N]

Each round runs two workers side by side, so that what else the machine does slows down both. One of them, by
turns, has an SDK. Exits 1 if its CPU time for a task is more than 5 % longer (the median of the rounds).
"""

import argparse
import sys
import tempfile
from pathlib import Path
from statistics import median
from uuid import uuid4

from chronosd import trace
from chronosd.cli.bench.harness import QUEUE, Harness, cpu_s, payload
from chronosd.ipc.control_client import ControlClient

MAX_GROWTH = 1.05
REQUEST = 20
"""Tasks that an enqueue call of one request sends."""

SETUP = """
import os
from time import thread_time_ns

from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult
from opentelemetry.sdk.trace.sampling import ParentBasedTraceIdRatio

from chronosd.cli.bench.handlers import noop


async def work(task):
    until = thread_time_ns() + WORK_NS
    while WORK_NS and thread_time_ns() < until:
        pass
    await noop(task)


class Nowhere(SpanExporter):
    def export(self, spans):
        return SpanExportResult.SUCCESS


def in_worker(index):
    if os.environ["CHRONOSD_WORKER"].rpartition("-")[2].split(".")[0] == index:
        provider = TracerProvider(sampler=ParentBasedTraceIdRatio(0.01))
        provider.add_span_processor(BatchSpanProcessor(Nowhere()))
        trace.set_tracer_provider(provider)


def in_worker_0():
    in_worker("0")


def in_worker_1():
    in_worker("1")
"""


def cpu_us(harness: Harness, tasks: int, with_sdk: int) -> tuple[float, float]:
    """The CPU time for a task in the worker without an SDK, and in the one that has it."""
    harness.clear(tasks)
    for request in range(tasks // REQUEST):
        first = request * REQUEST
        with trace.use(f"00-{uuid4().hex}-{uuid4().hex[16:]}-{int(request % 100 == 0):02x}"):
            harness.client.enqueue_many(
                ("bench:async", payload(i), {"queue": QUEUE}) for i in range(first, first + REQUEST)
            )
    setup = {"pythonpath": [str(harness.folder)], "setup": f"sdk:in_worker_{with_sdk}"}
    setup["handlers"] = {"bench:async": "sdk:work"}
    with harness.daemon(workers=2, concurrency=64, control_socket="control.sock", **setup) as daemon:
        control = ControlClient.find(str(harness.folder / "daemon" / "chronos.yaml"))
        seen = []
        for part in (0.1, 0.95):  # both workers are busy all the time between
            harness.wait_done(daemon, int(part * tasks), tasks, 0.002)
            workers = control.demand("status")["workers"]
            seen.append([(cpu_s([one["pid"]]), one["completed"]) for one in workers])
    costs = [1e6 * (cpu - cpu_0) / (n - n_0) for (cpu_0, n_0), (cpu, n) in zip(*seen, strict=True)]
    return costs[1 - with_sdk], costs[with_sdk]


def main() -> int:
    raw = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=raw)
    parser.add_argument("--tasks", type=int, default=120_000)  # enough for an export of 512 spans
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--work-us", type=int, default=100, help="CPU time of the handler")
    args = parser.parse_args()
    growth = []
    with tempfile.TemporaryDirectory() as folder, Harness(Path(folder)) as harness:
        (harness.folder / "sdk.py").write_text(f"{SETUP}\nWORK_NS = {args.work_us * 1000}\n")
        for turn in range(args.rounds):
            without, spans = cpu_us(harness, args.tasks, turn % 2)
            growth.append(spans / without)
            print(f"{without:6.1f} us without, {spans:6.1f} us with an SDK: {growth[-1]:.3f}", flush=True)
    print(f"median {median(growth):.3f}")
    return int(median(growth) > MAX_GROWTH)


if __name__ == "__main__":
    sys.exit(main())
