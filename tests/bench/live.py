"""Measures how soon results and output reach their readers: ``python -m tests.bench.live [PART...]``.

``lateness``  the median time from a sync handler's end to its waiter, beside Celery; the two take turns
``waiters``   the commands and connections of 2,000 async waiters in one process
``pieces``    the median time from ``yield`` to the reader, at 40 pieces a second, beside Celery
``streams``   the same for 200 such tasks at once
``flood``     the pieces per second that one sync task passes to one reader, beside Celery

Celery's tasks send each piece with ``update_state``, and its reader gets them with ``get(on_message=...)``.
Daemon and Celery have default settings, except that ``streams`` has a slot for each task. The readers share
this process, and the server writes no files.
"""

import asyncio
import gc
import os
import statistics
import subprocess
import sys
import time
from contextlib import contextmanager
from functools import partial

import redis

from chronosd import AsyncClient
from tests.bench import peer_setup
from tests.bench.live_code import chronosd_app
from tests.bench.workflow_latency import on_defaults, own_server


@contextmanager
def celery_worker():
    """Runs Celery's worker on a server of its own, and yields the module of its tasks once it has run one."""
    with own_server() as (_, url):
        os.environ["BENCH_URL"] = url
        from tests.bench.live_code import celery_app  # it reads that variable

        words = [sys.executable, "-m", "celery", "-A", celery_app.__name__, "worker"]
        quiet = subprocess.DEVNULL
        worker = subprocess.Popen(words, stdout=quiet, stderr=quiet, start_new_session=True)
        try:
            celery_app.nap.delay(0).get(60)
            yield celery_app
        finally:
            gc.collect()  # Celery's results unsubscribe when they are collected, which needs the server
            peer_setup.end(worker)


def follow_in_celery(result, on_piece):
    def on_message(message):
        if message["status"] == "PIECE":
            on_piece(message["result"]["piece"])

    result.get(120, on_message=on_message)


def lateness(celery_app, client):
    waits = {
        "chronosd": lambda seconds: client.result(client.enqueue(chronosd_app.nap.bind(seconds))),
        "Celery": lambda seconds: celery_app.nap.delay(seconds).get(60),
    }
    for seconds, rounds in ((0, 400), (0.3, 41), (5, 15)):
        late = {name: [] for name in waits}
        for _ in range(rounds):
            for name, wait in waits.items():
                late[name].append(-wait(seconds) + time.time())
                time.sleep(0.01)  # so that neither is disturbed by the other's work after a task
        print(f"after a task of {seconds} s:", medians(late))


def medians(late):
    return ", ".join(f"{name} {1000 * statistics.median(times):.2f} ms" for name, times in late.items())


def pieces(celery_app, client):
    late = {"chronosd": [], "Celery": []}
    for _ in range(3):
        task = client.enqueue(chronosd_app.ticks.bind(40, 2))
        late["chronosd"] += [time.time() - sent_at for sent_at in client.stream(task)]
        result = celery_app.ticks.delay(40, 2)
        follow_in_celery(result, lambda sent_at: late["Celery"].append(time.time() - sent_at))
    print("from a piece to its reader:", medians(late))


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


def flood(celery_app, client):
    def rate(follow, count, size):
        received, began = [], time.perf_counter()
        follow(count, size, received)
        return f"{len(received) / (time.perf_counter() - began):,.0f} a second ({len(received)} of {count})"

    def ours(count, size, received):
        received += client.stream(client.enqueue(chronosd_app.flood.bind(count, size)))

    def theirs(count, size, received):
        follow_in_celery(celery_app.flood.delay(count, size), received.append)

    for count, size in ((1_000, 10), (30_000, 10), (300, 10_000)):
        print(f"{size} bytes: chronosd {rate(ours, count, size)}, Celery {rate(theirs, count, size)}")


if __name__ == "__main__":
    with celery_worker() as tasks:
        parts = {part.__name__: partial(part, tasks) for part in (lateness, pieces, flood)}
        parts |= {part.__name__: part for part in (waiters, streams)}
        for name in sys.argv[1:] or parts:
            settings = {"concurrency": 200} if name == "streams" else {}
            on_defaults(parts[name], handlers=[chronosd_app.__name__], **settings)
