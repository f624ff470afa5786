#!/usr/bin/env python3
"""Makes many stored schedules due at once, kills one of two daemons, and compares the cost of two sizes.

    python -m tests.bench.schedules [--sizes 3000 30000]

The cost includes running the tasks. It fails unless each schedule has fired once.
"""

import argparse
import logging
import statistics
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil
import redis as redis_py

from chronosd import Client, Inspector
from chronosd.broker.embedded.server import EmbeddedServer
from tests.support.daemons.daemon import Daemon
from tests.support.queues.schedules import fire_all_and_kill

PAGES = 20


def measure(size: int) -> dict[str, float]:
    """The cost of storing, listing and firing this many schedules, on a server of its own."""
    names = [f"digest:{i}" for i in range(size)]
    with tempfile.TemporaryDirectory(prefix="chronosd-schedules-") as folder, ExitStack() as stack:
        url = stack.enter_context(EmbeddedServer(Path(folder, "state"))).url
        redis = stack.enter_context(redis_py.Redis.from_url(url))
        client = stack.enter_context(Client(url, timeout=30))
        inspector = Inspector.sharing(client)

        def spent() -> tuple[int, float]:
            info: Any = redis.info()
            return info["total_commands_processed"], info["used_cpu_sys"] + info["used_cpu_user"]

        began = time.process_time()
        for name in names:
            client.schedule(name, "count", every="24h")
        costs = {"storing: CPU of the client, s": time.process_time() - began}

        commands, page_s = spent()[0], []
        for start in names[:: size // PAGES][:PAGES]:
            began = time.perf_counter()
            inspector.list_schedules(start=start)
            page_s.append(time.perf_counter() - began)
        costs["a page of 100: commands"] = (spent()[0] - commands) / PAGES
        costs["a page of 100: median, ms"] = statistics.median(page_s) * 1000

        config = {"log": {"level": "warning"}, "concurrency": 64}
        survivor, victim = (
            stack.enter_context(
                Daemon(Path(folder, name), redis_url=url, namespace="chronos", config=config)
            ).start()
            for name in ("survivor", "victim")
        )
        supervisor = psutil.Process(survivor.pid)
        (commands, server_s), supervisor_s = spent(), sum(supervisor.cpu_times()[:2])
        left = fire_all_and_kill(client, names, survivor, victim)
        print(f"{size:,} schedules: each fired once; {left:,} were still due at the kill")
        return costs | {
            "firing: commands": spent()[0] - commands,
            "firing: CPU of Redis, s": spent()[1] - server_s,
            "firing: CPU of the surviving supervisor, s": sum(supervisor.cpu_times()[:2]) - supervisor_s,
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--sizes", type=int, nargs=2, default=(3_000, 30_000), metavar="N")
    few, many = parser.parse_args().sizes
    logging.disable(logging.WARNING)  # the schedules are stored before a daemon serves their queue
    small, large = measure(few), measure(many)
    print(f"{'':44}{few:>12,}{many:>12,}{'ratio':>8}")
    for name, cost in small.items():
        print(f"{name:44}{cost:>12,.2f}{large[name]:>12,.2f}{large[name] / cost:>8.1f}")


if __name__ == "__main__":
    main()
