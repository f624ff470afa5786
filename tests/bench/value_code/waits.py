"""The measurements of the group `waits` of tests.bench.values. They use only 1.3.0's names."""

import asyncio
import json
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from statistics import median

import psutil
from redis import Redis

import chronosd
from chronosd import Client, Group, ResultTimeout, current_task, handler
from chronosd.broker.embedded.server import EmbeddedServer

CHILDREN, GAP_S = 100, 0.05


@handler("child")
async def child(number: int, began_at: float) -> int:
    await asyncio.sleep(began_at + 1 + number * GAP_S - time.time())
    return number


@handler("gather", retention="1h")
async def gather(began_at: float) -> int:
    task = current_task()
    await asyncio.gather(*(task.run(f"child {n}", child.bind(n, began_at)) for n in range(CHILDREN)))
    return task.attempt


@handler("group", retention="1h")
async def group(began_at: float) -> int:
    members = Group()
    for number in range(CHILDREN):
        members.add(child.bind(number, began_at))
    await current_task().run("children", members)
    return current_task().attempt


@handler("echo", retention="1h")
async def echo(text: str) -> int:
    return len(text)


def cpu_s(*processes):
    """The CPU time of the processes' threads, which the scheduler counts more finely than psutil does."""
    files = (file for process in processes for file in Path(f"/proc/{process.pid}/task").glob("*/schedstat"))
    return sum(int(file.read_text().split()[0]) for file in files) / 1e9


@contextmanager
def daemon(url, folder):
    config = {"redis": {"url": url}, "workers": 1, "concurrency": 2 * CHILDREN, "queues": ["default"]}
    config |= {
        "handlers": ["waits"],
        "pythonpath": [str(Path(__file__).parent)],
        "log": {"level": "error"},
    }
    (folder / "chronos.yaml").write_text(json.dumps(config))
    with subprocess.Popen([sys.executable, "-m", "chronosd", "run"], cwd=folder) as process:
        try:
            yield psutil.Process(process.pid)
        finally:
            process.terminate()


def children(client, server, supervisor):
    processes, took_s, attempts = [server, supervisor, *supervisor.children(recursive=True)], {}, {}
    for kind in ("group", "gather") * 3:
        before = cpu_s(*processes)
        task = client.enqueue(kind, {"began_at": time.time()}, retention="1h")
        time.sleep(1 + CHILDREN * GAP_S)
        attempts[kind] = client.result(task, timeout=60)
        took_s.setdefault(kind, []).append(cpu_s(*processes) - before)
    yield "gather of 100 children / a Group", median(took_s["gather"]) / median(took_s["group"])
    yield "its replays", attempts["gather"] - 1


def statuses(client, server):
    def status_s(task):
        began_s, server_s = time.process_time(), cpu_s(server)
        for _ in range(300):
            client.status(task, kind="echo")
        return time.process_time() - began_s, cpu_s(server) - server_s

    for state, options in (("scheduled", {"delay": "1h"}), ("completed", {"retention": "1h"})):
        small, large = (client.enqueue("echo", {"text": "x" * size}, **options) for size in (9, 900_000))
        if state == "completed":
            client.result(small, timeout=60), client.result(large, timeout=60)
        rounds = [(status_s(small), status_s(large)) for _ in range(5)]
        yield f"status, 900 kB / small, {state}", median(b[0] / a[0] for a, b in rounds)
        yield f"the same with the server, {state}", median(sum(b) / sum(a) for a, b in rounds)
        yield f"status of a small task, {state}, µs", median(sum(a) for a, _ in rounds) / 300 * 1e6


def waiting_for_a_group(client, server):
    members = Group()
    for _ in range(10_000):
        members.add("echo", {"text": ""}, queue="unserved", retention="1h")
    info, before = client.enqueue_group(members), cpu_s(server)
    with suppress(ResultTimeout):
        client.result(info, timeout=30)
    yield "waiting for a group of 10,000: % of a core", (cpu_s(server) - before) / 30 * 100


def main():
    with (
        tempfile.TemporaryDirectory(prefix="chronosd-waits-") as folder,
        EmbeddedServer(Path(folder, "state")) as embedded,
        Client(embedded.url, timeout=60) as client,
        Redis.from_url(embedded.url) as redis,
    ):
        redis.config_set("appendfsync", "everysec")  # the default differs between versions
        server = psutil.Process(embedded.pid)
        figures = dict(waiting_for_a_group(client, server))
        with daemon(embedded.url, Path(folder)) as supervisor:
            figures |= dict([*statuses(client, server), *children(client, server, supervisor)])
    print(json.dumps({"package": chronosd.__file__, "figures": figures}))


if __name__ == "__main__":
    main()
