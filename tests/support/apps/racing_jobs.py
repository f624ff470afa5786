"""Handlers that race children and signals, and that take the values of a signal in a loop."""

import asyncio
from pathlib import Path

from chronosd import Chain, Group, Signal, TaskFailed, current_task, handler
from tests.support.apps.waiting_jobs import KEPT, Page, fetch, read, text


@handler("race:blocked")
def blocked() -> str:
    return current_task().wait_for("unblock", timeout=None)


def options_of(names):
    known = {
        "yes": Signal("approve", type=Page),
        "no": Signal("reject"),
        "page": fetch.bind(7),
        "broken": fetch.bind(-1),
        "pages": Group().add(fetch.bind(1)).add(fetch.bind(2)),
        "empty": Group(),
        "blocked": blocked.bind(),
        "other": Chain().then(fetch.bind(8), queue="other"),
        "another": Chain().then(fetch.bind(9), queue="another"),
    }
    return {name: known[name] for name in names}


@handler("race:sync", **KEPT)
def race(names: list[str], limit: str | None = None):
    task = current_task()
    try:
        outcome = task.first("race", options_of(names), timeout=limit)
    except TaskFailed as error:
        outcome = error.error
    task.run("replay", text.bind(1))
    return [repr(outcome), task.wait_for("end", timeout=None)]


@handler("race:async", **KEPT)
async def async_race(names: list[str], limit: str | None = None):
    task = current_task()
    try:
        outcome, _ = await asyncio.gather(
            task.first("race", options_of(names), timeout=limit), task.run("beside", text.bind(1))
        )
    except TaskFailed as error:
        outcome = error.error
    await task.run("replay", text.bind(1))
    return [repr(outcome), await task.wait_for("end", timeout=None)]


@handler("race:file", **KEPT)
def race_file(path: str):
    return current_task().first("race", {"file": read.bind(path), "no": Signal("reject")})


@handler("race:mistake", **KEPT)
def mistake(what: str):
    options = {
        "empty": {},
        "list": [Signal("a")],
        "text": {"a": "approve"},
        "key": {1: Signal("a")},
        "no tasks": {"a": blocked.bind(), "b": Chain()},
        "twice": {"a": Signal("a"), "b": Signal("a")},
    }
    if what == "loop":
        return [current_task().wait_for("message", timeout=0) for _ in range(2)]
    return current_task().first("race", options[what])


@handler("race:chat", **KEPT)
def chat(timeout: str | None = None, ledger: str = ""):
    """Takes numbers until 0. A timeout is noted as None."""
    task, taken = current_task(), []
    while 0 not in taken:
        limit = timeout if None not in taken else None
        taken.append(task.wait_for(f"message:{len(taken)}", signal="message", timeout=limit, type=int))
        if ledger:
            with Path(ledger).open("a") as file:
                file.write(f"{len(taken) - 1} {taken[-1]}\n")
    return taken


@handler("race:consumers", **KEPT)
async def consumers(count: int):
    task = current_task()
    first = await task.wait_for("message", timeout=None)
    takes = [task.wait_for(f"take:{n}", signal="message", timeout=None) for n in range(count)]
    return [first, sorted(await asyncio.gather(*takes))]


@handler("race:forms", **KEPT)
async def forms():
    """Takes numbers of one signal in every form."""
    task = current_task()
    await task.wait_for("go", timeout=None)
    _, raced = await task.first("race", {"number": Signal("message", type=int)})
    plain = task.wait_for("message", timeout=None, type=int)
    return [
        raced,
        *sorted(await asyncio.gather(plain, task.wait_for("next", signal="message", timeout=None, type=int))),
    ]


@handler("race:cancelled", **KEPT)
async def cancelled(is_race: bool, steps: int):
    """A sibling fails after some steps, perhaps while a wait takes its value."""
    task = current_task()
    await task.wait_for("go", timeout=None)

    async def fail():
        for n in range(steps):
            await task.step(f"step:{n}", asyncio.sleep, 0)
        raise ValueError

    async def take():
        if is_race:
            return (await task.first("take", {"other": Signal("other"), "message": Signal("message")}))[1]
        return await task.wait_for("take", signal="message", timeout=None)

    try:
        async with asyncio.TaskGroup() as group:
            taking = group.create_task(take())
            group.create_task(fail())
    except* ValueError:
        pass
    taken = await task.step("taken", lambda: [] if taking.cancelled() else [taking.result()])
    while len(taken) < 3:
        await task.run(f"replay:{len(taken)}", text.bind(1))
        taken.append(await task.wait_for(f"rest:{len(taken)}", signal="message", timeout=0))
    return taken


@handler("race:rounds", **KEPT)
def rounds(count: int, ledger: str):
    """Races two signals and a child, again and again. Every attempt writes down each winner."""
    winners = []
    for n in range(count):
        options = {"a": Signal("a"), "b": Signal("b"), "child": text.bind(n)}
        winners.append(current_task().first(f"round:{n}", options))
        with Path(ledger).open("a") as file:
            file.write(f"{n} {winners[-1]}\n")
    return winners


@handler("race:map", **KEPT)
def map_texts(count: int, length: int, times: int = 1):
    group = Group()
    for _ in range(count):
        group.add(text.bind(length))
    return [sum(map(len, current_task().run(f"map:{n}", group))) for n in range(times)]


FUNCTIONS = (
    blocked,
    race,
    async_race,
    race_file,
    mistake,
    chat,
    consumers,
    forms,
    cancelled,
    map_texts,
    fetch,
    read,
    text,
)
