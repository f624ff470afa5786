"""Measures how long workflows take, and what they and waiting parents cost the server. Takes ten minutes.

    python -m tests.bench.workflows [--only latency|reads|waiting]

workflow_latency.py describes the first part. In the others, commands include the calls inside scripts, and
the daemon has one worker and the default settings.
"""

import argparse
import statistics
import tempfile
import time
from functools import partial
from pathlib import Path

import psutil
from redis import Redis

from chronosd import Client, Inspector
from chronosd.broker.embedded.server import EmbeddedServer
from tests.bench.workflow_latency import latency
from tests.support.apps import waiting_jobs as jobs
from tests.support.daemons.daemon import Daemon
from tests.support.queues.flow import group_of
from tests.support.waiting import wait_until

PARENTS = 10_000
SETTLE_S, WINDOW_S = 30, 120


def commands(redis, action):
    before = redis.info("stats")["total_commands_processed"]
    action()
    return redis.info("stats")["total_commands_processed"] - before - 1


def reads(client, redis, *_):
    stored = 0
    for backlog in (0, 50_000, 500_000):  # the first round also loads the scripts
        client.enqueue_many(("other", {}, {"delay": 3600 * (n % 2)}) for n in range(backlog - stored))
        stored, info = backlog, client.enqueue_group(group_of(3))
        asks = (client.workflow, client.status, client.cancel_workflow)
        counts = {ask.__name__: commands(redis, partial(ask, info.id)) for ask in asks}
        print(f"beside {backlog:,} tasks: {counts}")
    info = client.enqueue_group(group_of(10_000))
    client.status(info)
    for name, asked in (("the group", info.id), ("its callback", info.callback_id)):
        began = time.perf_counter()
        count = commands(redis, partial(client.status, asked))
        print(f"status of 10,000 members, by {name}: {count} commands, {time.perf_counter() - began:.3f} s")


def waiting(client, redis, server, folder):
    def idle_load(name):
        def cpu_s():
            processes = [psutil.Process(server.pid), psutil.Process(daemon.pid), *daemon.children()]
            return sum(sum(process.cpu_times()[:2]) for process in processes)

        time.sleep(SETTLE_S)
        before = cpu_s()
        count = commands(redis, partial(time.sleep, WINDOW_S))
        print(f"{name}: {count / WINDOW_S:.1f} commands/s, {(cpu_s() - before) / WINDOW_S:.2%} of a core")

    def round_trip_s():
        began = time.perf_counter()
        client.result(client.enqueue(jobs.call.bind("wait:text", {"length": 1})))
        return time.perf_counter() - began

    config = {"handlers": [jobs.__name__], "concurrency": "auto", "log": {"level": "warning"}}
    with Daemon(folder / "daemon", redis_url=server.url, namespace="chronos", config=config) as daemon:
        daemon.start()
        stats = partial(Inspector.sharing(client).queue_stats, "default")
        idle_load("idle")
        client.enqueue_many([jobs.call.bind("wait:text", {"length": 1}, {"delay": "1d"})] * PARENTS)
        wait_until(lambda: stats().retry == PARENTS)
        idle_load(f"{PARENTS:,} waiting parents")
        print(f"a parent with one child: {statistics.median(round_trip_s() for _ in range(21)):.3f} s")
        began = time.perf_counter()
        client.enqueue_many([jobs.call.bind("wait:text", {"length": 1})] * 5000)
        wait_until(lambda: stats().completed == 5021)
        print(f"5,000 such parents: {5000 / (time.perf_counter() - began):.0f}/s")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=("latency", "reads", "waiting"))
    only = parser.parse_args().only
    if only in (None, "latency"):
        latency()
    for part in (reads, waiting):
        if only in (None, part.__name__):
            with (
                tempfile.TemporaryDirectory(prefix="chronosd-workflows-") as folder,
                EmbeddedServer(Path(folder, "state")) as server,
                Client(server.url, timeout=60) as client,
                Redis.from_url(server.url) as redis,
            ):
                part(client, redis, server, Path(folder))


if __name__ == "__main__":
    main()
