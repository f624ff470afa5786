"""Strict mypy and pyright accept right uses of functions, and reject each wrong one.

The same run of each checker covers the examples of the manual.
"""

import json
import re
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from tests.support.daemons.daemon import ROOT
from tests.support.manual.example_modules import write_examples

pytestmark = pytest.mark.timeout(600)

PROGRAM = """
import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Generator, Iterator
from typing import Any, Literal, assert_type
from uuid import uuid4
from zoneinfo import ZoneInfo

from chronosd import Chain, Client, Enqueued, Group, Kind, connect, current_task, default_client, handler
import chronosd
from chronosd import AsyncClient, Signal
from chronosd import Hanlder  # wrong
from chronosd.testing import AsyncRecordingClient, RecordingClient, run

@handler(queue="mail", timeout="30s", retry={"base": "1s"}, retry_on=(OSError, KeyError))
def welcome(user_id: int, language: str = "en") -> str:
    return current_task().id

@handler
async def count(queue: str) -> int:
    return 1

@handler("clean", cron="0 3 * * *", misfire="fire_once")
async def clean() -> None: ...

@handler
def anything() -> Any: ...

@handler
async def answer(question: str) -> AsyncIterator[str]:
    yield question

@handler(queue="mail")
async def numbers() -> AsyncGenerator[int]:
    yield 1

@handler(queue="mail")
def lines() -> Iterator[bytes]:
    yield b""

@handler
def rows() -> Generator[list[int], None, float]:
    yield [1]
    return 1.0

async def streams() -> None:
    for text in answer.enqueue("q").stream(after="0", timeout="1m", on_restart=[1].clear):
        assert_type(text, str)
    async for number in numbers.stream("id"):
        assert_type(number, int)
    assert_type(answer("q"), AsyncIterator[str])
    assert_type(lines.using(delay=1).enqueue().stream(), chronosd.Stream[bytes])
    assert_type((await rows.aenqueue()).stream(), chronosd.Stream[list[int]])
    assert_type(rows.enqueue().result(), float)
    assert_type(await rows.enqueue().aresult(), float)
    assert_type(welcome.stream("id"), chronosd.Stream[Any])
    assert_type(anything.enqueue().result(), Any)
    assert_type(default_client().stream("id", type=int), chronosd.Stream[int])
    assert_type(AsyncClient().stream("id"), chronosd.Stream[Any])
    assert_type(answer.stream("id").asse(), AsyncIterator[str])
    answer.enqueue(1)  # wrong
    answer.stream("id", afterr="0")  # wrong
    answer.stream("id", after=0)  # wrong

def takes_clients(sync: Client, aio: AsyncClient) -> None: ...

async def right() -> None:
    anything()
    assert_type(welcome(7), str)
    assert_type(await count("a"), int)
    assert_type(clean.enqueue(), Enqueued[None])
    assert_type(welcome.using(delay="5m", transaction="default").enqueue(7).result(timeout=10), str)
    assert_type(await (await count.aenqueue(queue="a")).aresult(), int)
    assert_type(count.status("id").result, int | None)
    default_client().enqueue_chain(Chain().then(welcome.bind(7)))
    default_client().enqueue_group(Group().add(welcome.bind(7)))
    default_client().enqueue_many(welcome.bind(n) for n in range(3))
    default_client().enqueue(welcome.bind(7), delay=1)
    count.schedule("hourly", every="1h", args={"queue": "a"})
    count.schedule("urgent", every="1m", args={"queue": "a"}, key="a", priority=5, expires="1m")
    welcome.using(key="a", priority=5, expires="2m", debounce=False).enqueue(7)
    Chain().then(welcome.bind(7), key=False, priority=0)
    welcome.status(welcome.using(key=42, task_id=uuid4()).enqueue(7).id)
    default_client().cancel(uuid4())
    clean.schedule("local", cron="@daily", timezone=ZoneInfo("UTC"), key=False, expires=False)
    handler(validate=False, key=lambda: 42)
    Kind("k", int, timeout=5, retry_on=())
    connect(Client())
    takes_clients(RecordingClient(), AsyncRecordingClient())
    with connect(RecordingClient()) as client:
        run(welcome.bind(len(client.enqueued)))

def redis_command() -> Awaitable[Any] | Any: ...

def waits_in_a_sync_handler() -> None:
    task = current_task()
    task.step("redis", redis_command)
    print(task.step("now", time.time) + 1, task.run("a", welcome.bind(7)).upper())
    task.step("untyped", anything)
    task.sleep("nap", "1d")
    print(chronosd.__version__.upper(), chronosd.trace.current(), chronosd.errors.SkipRetry)

async def waits_in_an_async_handler() -> None:
    task = current_task()
    await task.step("now", time.time)
    await task.step("print", print, "text")
    assert_type(await task.step("count", count, "a"), int)
    assert_type(await task.step("thread", asyncio.to_thread, welcome, 7), str)
    asyncio.create_task(task.step("branch", count, "a"))
    asyncio.create_task(task.sleep("timer", 1))
    await asyncio.gather(task.step("now", time.time), task.sleep("nap", 1), task.run("a", Group()))
    children = [welcome.bind(7), Chain(), Group()]
    await task.run("a", children[0])
    options = {"done": welcome.bind(7), "stop": Signal("stop", type=int | None)}
    print(await task.first("a", options), await task.first("b", {"all": Group(), "stop": Signal("stop")}))
    signals = {"yes": Signal("approve")}
    await task.first("c", signals, timeout="1d")

def earlier_results() -> list[int | None]:
    task = current_task()
    print(sum(task.group_results(int)), 2 * task.prev_result(int), task.prev_result(int) is None)
    print(task.prev_result(Literal["a"]), task.group_results(int | None), task.prev_result())
    results = task.group_results(int)
    print([result for result in results if result is not None])
    return results

async def wrong() -> None:
    task = current_task()
    task.step("count", count, "a")  # wrong
    await task.step("count", count, 1)  # wrong
    await task.step("mail", welcome, "7")  # wrong
    await task.step("now", time.time())  # wrong
    await task.run("a", welcome.enqueue(7))  # wrong
    await task.run("a", welcome)  # wrong
    await task.run("a", Signal("approve"))  # wrong
    await task.first("a", {"yes": "approve"})  # wrong
    await task.first("a", {"done": welcome.enqueue(7)})  # wrong
    task.group_results(int)[0].upper()  # wrong
    anything.enqueue(1)  # wrong
    welcome("7")  # wrong
    welcome.enqueue("7")  # wrong
    welcome.enqueue()  # wrong
    welcome.enqueue(7, delay="5m")  # wrong
    welcome.bind(7, 8)  # wrong
    await count.aenqueue(1)  # wrong
    count.aenqueue("a")  # wrong
    welcome.using(delay="5m").enqueue()  # wrong
    welcome.using(countdown=5)  # wrong
    welcome.using(max_retry="3")  # wrong
    welcome.using(key=4.2)  # wrong
    Chain().then(welcome.bind(7), debounce="5s")  # wrong
    handler(queu="mail")  # wrong
    handler(retry_on=("OSError",))  # wrong
    handler(misfire="all")  # wrong
    print(welcome.enqueue(7).result() + 1)  # wrong
    count.enqueue("a").result().upper()  # wrong
    await count.enqueue("a").result()  # wrong
    welcome.status("id").result.upper()  # wrong
    welcome.delay(7)  # wrong
    connect("redis://")  # wrong
    takes_clients(RecordingClient(), RecordingClient())  # wrong
"""
STAR_IMPORT = """
from chronosd import *

errors: list[ChronosError] = []
headers = {"tenant": "acme"}
"""
WRONG = {
    ("program.py", number) for number, line in enumerate(PROGRAM.splitlines(), 1) if line.endswith("# wrong")
}

# The examples are not strict: they omit annotations, and import modules of the reader's application.
MYPY_SETTINGS = f"""
[mypy]
strict = True
mypy_path = {ROOT}
follow_imports = silent

[mypy-manual.*]
disallow_subclassing_any = False
disable_error_code = import, no-any-return, no-untyped-call, no-untyped-def, type-arg, untyped-decorator
"""


def check(folder, *command):
    (folder / "program.py").write_text(PROGRAM)
    (folder / "star.py").write_text(STAR_IMPORT)
    write_examples(folder / "manual")
    paths = ["program.py", "star.py", "manual"]
    done = subprocess.run(
        [sys.executable, "-m", *command, *paths], cwd=folder, capture_output=True, text=True
    )
    assert done.returncode == 1, done.stdout + done.stderr
    return done.stdout


@pytest.mark.slow(in_gate=True)
def test_mypy(tmp_path):
    (tmp_path / "mypy.ini").write_text(MYPY_SETTINGS)
    output = check(tmp_path, "mypy", "--no-site-packages")  # our dependencies take most of the time
    errors = re.findall(r"(\w+\.py):(\d+): error", output)
    assert {(file, int(line)) for file, line in errors} == WRONG, output


@pytest.mark.slow
@pytest.mark.pyright
def test_pyright(tmp_path, monkeypatch):
    monkeypatch.setenv("PYRIGHT_PYTHON_IGNORE_WARNINGS", "1")  # or it asks the network for a newer version
    venv.create(tmp_path / "empty")  # as for mypy: other libraries take time, and are not the subject
    settings = {"typeCheckingMode": "strict", "extraPaths": [str(ROOT)]}
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings))
    output = check(tmp_path, "pyright", "--outputjson", "--pythonpath", tmp_path / "empty/bin/python")
    errors = json.loads(output)["generalDiagnostics"]
    places = {(Path(error["file"]).name, error["range"]["start"]["line"] + 1) for error in errors}
    assert places == WRONG, output
