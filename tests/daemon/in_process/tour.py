"""Runs one task of each type in this process, and checks that the worker leaves the process as it was."""

import asyncio
import concurrent.futures.thread  # noqa: F401 - its import adds an exit hook
import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from chronosd import Chain, Group, Worker, current_task, handler
from tests.daemon.in_process import footprint
from tests.support.waiting import LONG_S, wait_until

events: list[str] = []
running_keys: set[str] = set()


@handler("add", retention="1m")
def add(a: int, b: int) -> int:
    return a + b


@handler("note", queue="notes")
async def note(text: str) -> None:
    events.append(text)


@handler("flaky", max_retry=2, retry={"base": "10ms", "cap": "10ms"})
def flaky() -> None:
    task = current_task()
    task.step("once", events.append, "step")
    if task.attempt == 1:
        raise ConnectionError("only once")
    events.append("retried")


@handler("sleeper")
async def sleeper() -> None:
    await current_task().sleep("nap", "50ms")
    await note.aenqueue("slept")


@handler("keyed", queue="keyed")
async def keyed(key: str) -> None:
    events.append("overlap" if key in running_keys else "keyed")
    running_keys.add(key)
    await asyncio.sleep(0.01)
    running_keys.discard(key)


@handler("tick", every="1s")
def tick() -> None:
    events.append("tick")


def enqueue_all(worker: Worker) -> Any:
    note.using(delay="200ms").enqueue("delayed")
    flaky.enqueue()
    sleeper.enqueue()
    for _ in range(3):
        keyed.using(key="a").enqueue("a")
    worker.client.enqueue_chain(Chain().then(note.bind("first")).then(add.bind(1, 1)).then(note.bind("last")))
    worker.client.enqueue_group(
        Group().add(add.bind(1, 2)).add(add.bind(3, 4)).on_complete(note.bind("group"))
    )
    return add.enqueue(20, 22)


def check_events(task: Any) -> None:
    wait_until(lambda: "tick" in events)
    expected = ["delayed", "first", "group", "keyed", "keyed", "keyed", "last", "retried", "slept", "step"]
    assert sorted(event for event in events if event != "tick") == expected, events
    assert events.index("first") < events.index("last")
    assert task.result(timeout=LONG_S) == 42
    events.clear()


@contextmanager
def unchanged() -> Iterator[dict[str, Any]]:
    settings, resources = footprint.settings(), footprint.resources()
    yield settings
    footprint.check_settings(settings)
    assert (left := footprint.resources()) == resources, (left, resources)


def in_threads(worker: Worker) -> None:
    with unchanged() as settings, worker:
        task = enqueue_all(worker)
        worker.wait_idle(60)
        check_events(task)
        footprint.check_settings(settings)


async def on_this_loop(worker: Worker) -> None:
    with unchanged() as settings:
        async with worker:
            task = enqueue_all(worker)
            await worker.await_idle(60)
            until = time.monotonic() + 60
            while "tick" not in events and time.monotonic() < until:  # noqa: ASYNC110 - a thread appends
                await asyncio.sleep(0.01)
            check_events(task)
            footprint.check_settings(settings)


def main(**keys: Any) -> None:
    logging.basicConfig(level=logging.ERROR)
    queues = {"default": {}, "notes": {}, "keyed": {"per_key": {"max_in_flight": 1}}}
    functions = [add, note, flaky, sleeper, keyed, tick]
    worker = Worker(
        functions, queues=queues, pools={"other": {"queues": ["keyed"]}}, forward_interval="50ms", **keys
    )
    in_threads(worker)
    asyncio.run(on_this_loop(worker))
    print("done")
