#!/usr/bin/env python3
"""How long it takes to list dead letters with long arguments.

    python -m tests.bench.long_lists [--tasks N] [--megabytes N]

Prints the time, and the CPU time of this process and of the server: for the brief listing that the console
and `task ls` use, and for the listing with whole arguments. The server needs about 1 GB of memory.
"""

import argparse
import tempfile
import time
from pathlib import Path

import orjson
import psutil

from chronosd import Inspector
from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.broker.keys import Namespace
from chronosd.broker.message import Message, encode
from chronosd.task import State
from tests.support.servers.plain_client import connect


def fill(url: str, tasks: int, megabytes: int) -> None:
    queue = Namespace().queue("default")
    payload = orjson.dumps({"rows": [f"{n:097}" for n in range(megabytes * 10_000)]})
    with connect(url) as redis:
        for n in range(tasks):
            msg = encode(Message(f"t{n}", "import", queue.name, payload, last_err="boom"), State.ARCHIVED)
            redis.hset(queue.task(f"t{n}"), mapping={"msg": msg, "state": int(State.ARCHIVED)})
            redis.zadd(queue.archived, {f"t{n}": time.time()})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=60)
    parser.add_argument("--megabytes", type=int, default=10)
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as directory,
        EmbeddedServer(Path(directory) / "state", extra_args=("--save", "", "--appendonly", "no")) as server,
        Inspector(server.url, timeout=60) as inspector,
    ):
        fill(server.url, options.tasks, options.megabytes)
        process = psutil.Process(server.pid)
        for name, brief in (("brief", True), ("whole", False)):
            began = time.monotonic(), time.process_time(), sum(process.cpu_times()[:2])
            after, listed = "", 0
            while after or not listed:
                page = inspector.list_tasks("default", "archived", after, 10, brief=brief)
                after, listed = page.next, listed + len(page.tasks)
            ended = time.monotonic(), time.process_time(), sum(process.cpu_times()[:2])
            took, own, servers = (end - begin for begin, end in zip(began, ended, strict=True))
            print(f"{name}: {listed} tasks in {took:.2f} s; CPU: client {own:.2f} s, server {servers:.2f} s")


if __name__ == "__main__":
    main()
