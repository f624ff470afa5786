"""Durable streaming tasks keep their exact output while their workers are killed at random."""

import asyncio
import random

import pytest

from chronosd import AsyncClient
from tests.support.waiting import LONG_S

HANDLERS = """
import asyncio, os, signal, time

def die_once_after(task, piece):
    # The other tasks of the worker are interrupted wherever they are.
    if task.args == piece and not os.path.exists(mark := f"{os.path.dirname(__file__)}/killed-{task.id}"):
        open(mark, "w").close()
        os.kill(os.getpid(), signal.SIGKILL)

async def say(task, name):
    for n in range(4):
        task.emit(f"{name} {n}")
        await asyncio.sleep(0.01)
        die_once_after(task, f"{name} {n}")

async def agent(task):
    yield "plan"
    await task.step("draft", say, task, "draft")
    yield "drafted"
    await task.sleep("review", 0.02)
    await asyncio.gather(task.step("left", say, task, "left"), task.step("right", say, task, "right"))
    for n in range(4):
        yield f"row {n}"
        await asyncio.sleep(0.01)
        die_once_after(task, f"row {n}")
        await task.step(f"row {n}", int)
    yield "done"

def say_sync(task, name):
    asyncio.run(say(task, name))

def agent_sync(task):
    yield "plan"
    task.step("draft", say_sync, task, "draft")
    yield "drafted"
    task.sleep("review", 0.02)
    for name in ("left", "right"):
        task.step(name, say_sync, task, name)
    for n in range(4):
        yield f"row {n}"
        time.sleep(0.01)
        die_once_after(task, f"row {n}")
        task.step(f"row {n}", int)
    yield "done"
"""


def numbered(name):
    return [f"{name} {n}" for n in range(4)]


EXPECTED = [
    "plan",
    *numbered("draft"),
    "drafted",
    *numbered("left"),
    *numbered("right"),
    *numbered("row"),
    "done",
]


def untangled(pieces):
    """Puts the pieces of the two parallel steps in sequence, and keeps the order within each."""
    return [*pieces[:6], *sorted(pieces[6:14], key=lambda piece: piece[0]), *pieces[14:]]


async def read(client, task, *, reconnects):
    """Follows a task. With ``reconnects``, each piece comes from a new stream that resumes the last one."""
    page, after = [], None
    while True:
        stream = client.stream(task, after=after, on_restart=page.clear, timeout=2 * LONG_S)
        async for piece in stream:
            page.append(piece)
            if reconnects:
                break
        else:
            return page
        after = stream.id


@pytest.mark.slow(in_gate=True)
def test_live_late_and_resuming_readers_have_the_exact_output(daemon, client):
    kinds = {kind: f"handlers:{kind}" for kind in ("agent", "agent_sync")}
    config = {"handlers": kinds, "log": {"level": "warning"}, "forward_interval": "50ms", "max_crashes": 100}
    running = daemon(
        handlers=HANDLERS, config=config, workers=3, retry={"base": "10ms", "cap": "50ms"}
    ).start()
    chance = random.Random(169)
    fatal = {
        n: chance.choice([piece for piece in EXPECTED if " " in piece]) for n in chance.sample(range(100), 8)
    }

    async def follow_all():
        async with AsyncClient.sharing(client) as aio:
            tasks = await aio.enqueue_many(
                (kind, fatal.get(n, ""), {"retention": "1h"}) for n, kind in enumerate([*kinds] * 50)
            )
            live = [read(aio, task, reconnects=again) for task in tasks for again in (False, True)]
            return tasks, await asyncio.gather(*live)

    tasks, pages = asyncio.run(follow_all())
    assert len([*running.directory.glob("killed-*")]) == len(fatal)
    for n, task in enumerate(tasks):
        late = [*client.stream(task)]
        assert untangled(late) == EXPECTED
        assert pages[2 * n] == pages[2 * n + 1] == late
