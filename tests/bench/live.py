"""Measures how soon results and output reach their readers: ``python -m tests.bench.live [PART...]``.

``lateness``  the median time from a sync handler's end to its waiter, beside Celery; the two take turns
``waiters``   the commands and connections of 2,000 async waiters in one process
``streams``   the time from ``yield`` to the reader, for 200 tasks that each yield 40 pieces a second
``flood``     the pieces per second that one sync task passes to one reader

Daemon and Celery have default settings, except that ``streams`` has a slot for each task. The readers share
this process, and the server writes no files.
"""

import asyncio
import os
import statistics
import subprocess
import sys
import time

import redis

from chronosd import AsyncClient
from tests.bench import peer_setup
from tests.bench.live_code import chronosd_app
from tests.bench.workflow_latency import on_defaults, own_server


def lateness(client):
    with own_server() as (_, url):
        os.environ["BENCH_URL"] = url
        from tests.bench.live_code import celery_app  # it reads that variable

        words = [sys.executable, "-m", "celery", "-A", celery_app.__name__, "worker"]
        quiet = subprocess.DEVNULL
        worker = subprocess.Popen(words, stdout=quiet, stderr=quiet, start_new_session=True)
        waits = {
            "chronosd": lambda seconds: client.result(client.enqueue(chronosd_app.nap.bind(seconds))),
            "Celery": lambda seconds: celery_app.nap.delay(seconds).get(60),
        }
        try:
            for seconds, rounds in ((0, 400), (0.3, 41), (5, 15)):
                late = {name: [] for name in waits}
                for _ in range(rounds):
                    for name, wait in waits.items():
                        late[name].append(-wait(seconds) + time.time())
                        time.sleep(0.01)  # so that neither is disturbed by the other's work after a task
                medians = (f"{name} {1000 * statistics.median(times):.2f} ms" for name, times in late.items())
                print(f"after a task of {seconds} s:", ", ".join(medians))
        finally:
            peer_setup.end(worker)


def waiters(client):
    def load():
        return server.info("stats")["total_commands_processed"], time.monotonic()

    async def measure():
        async with AsyncClient.sharing(client) as aio:
            tasks = await aio.enqueue_many([chronosd_app.nap.bind(0)] * 2000)
            waiting = [asyncio.create_task(aio.result(task, timeout=3600)) for task in tasks]
            await asyncio.sleep(5)
            before = load()
            await asyncio.sleep(60)
            commands, seconds = (now - then for now, then in zip(load(), before, strict=True))
            names = [one["name"] for one in server.client_list() if one["name"].startswith("chronosd-")]
            for one in waiting:
                one.cancel()
            print(f"2,000 waiters: {commands / seconds:.0f} commands a second, on {len(names)} connections")

    with own_server() as (_, url), redis.Redis.from_url(url) as server:
        client = type(client)(url)  # a server without a daemon, whose commands would count
        asyncio.run(measure())


def streams(client):
    async def read(aio):
        task = await aio.enqueue(chronosd_app.ticks.bind(40, 10))
        return [time.time() - sent_at async for sent_at in aio.stream(task)]

    async def measure():
        async with AsyncClient.sharing(client) as aio:
            return await asyncio.gather(*(read(aio) for _ in range(200)))

    began = time.monotonic()
    late = [1000 * seconds for of_task in asyncio.run(measure()) for seconds in of_task]
    median, p99 = statistics.median(late), statistics.quantiles(late, n=100)[-1]
    print(f"{len(late)} pieces in {time.monotonic() - began:.1f} s: median {median:.1f} ms, p99 {p99:.1f} ms")


def flood(client):
    for count in (1_000, 300_000):
        began = time.perf_counter()
        received = sum(1 for _ in client.stream(client.enqueue(chronosd_app.flood.bind(count))))
        print(f"{received} pieces: {received / (time.perf_counter() - began):.0f} a second")


if __name__ == "__main__":
    parts = {part.__name__: part for part in (lateness, waiters, streams, flood)}
    for name in sys.argv[1:] or parts:
        settings = {"concurrency": 200} if name == "streams" else {}
        on_defaults(parts[name], handlers=[chronosd_app.__name__], **settings)
