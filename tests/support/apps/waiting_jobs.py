"""Handlers that wait for children and signals."""

import asyncio
from dataclasses import dataclass
from pathlib import Path

from chronosd import Chain, Group, TaskFailed, current_task, handler

KEPT = {"retention": "1h", "max_retry": 0}


@dataclass
class Page:
    number: int


@handler("wait:fetch", max_retry=0)
def fetch(number: int) -> Page:
    if number < 0:
        raise ValueError("no such page")
    return Page(number)


@handler("wait:text")
def text(length: int) -> str:
    return "x" * length


@handler("wait:read", max_retry=0)
def read(path: str) -> str:
    return Path(path).read_text()


def pages(numbers):
    group = Group()
    for number in numbers:
        group.add(fetch.bind(number))
    return group


@handler("wait:sum", **KEPT)
def total(numbers: list[int]):
    try:
        return sum(page.number for page in current_task().run("fetch", pages(numbers)))
    except TaskFailed as error:
        return error.error + current_task().run("alert", text.bind(1))


@handler("wait:async sum", **KEPT)
async def async_total(numbers: list[int]):
    try:
        return sum(page.number for page in await current_task().run("fetch", pages(numbers)))
    except TaskFailed as error:
        return error.error + await current_task().run("alert", text.bind(1))


@handler("wait:call", **KEPT)
def call(kind: str, args: dict, options: dict | None = None):
    return current_task().run("call", Chain().then(kind, args, **options or {}))


@handler("wait:gather", **KEPT)
async def gather():
    task = current_task()
    return await asyncio.gather(*(task.run(f"text {n}", text.bind(n)) for n in (1, 2, 3)))


@handler("wait:approve", **KEPT)
def approve(limit: str | None = "1h"):
    task = current_task()
    page = task.wait_for("first", timeout=limit, type=Page)
    return [page and page.number, task.wait_for("second", timeout=None), sorted(task.steps)]


@handler("wait:async approve", **KEPT)
async def async_approve(limit: str | None = "1h"):
    task = current_task()
    page = await task.wait_for("first", timeout=limit, type=Page)
    return [page and page.number, await task.wait_for("second", timeout=None), sorted(task.steps)]


@handler("wait:header", **KEPT)
def header():
    return current_task().headers["tenant"]


@handler("wait:mistake", **KEPT)
async def mistake(what: str):
    task = current_task()
    if what == "no await":
        task.run("fetch", fetch.bind(1))
    elif what == "no bind":
        await task.run("fetch", fetch)
    elif what == "wrong type":
        await task.run("fetch", fetch.bind(1), type=int)
    else:
        await task.run("fetch", fetch.using(unique="1h").bind(1))


FUNCTIONS = [fetch, text, read, total, async_total, call, gather, approve, async_approve, header, mistake]
