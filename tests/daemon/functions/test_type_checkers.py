"""Strict mypy and pyright accept right uses of functions, and reject each wrong one."""

import json
import re
import subprocess
import sys

import pytest

from tests.support.daemon import ROOT

pytestmark = pytest.mark.timeout(600)

PROGRAM = """
from typing import Any, assert_type
from uuid import uuid4
from zoneinfo import ZoneInfo

from chronosd import Chain, Client, Enqueued, Group, Kind, connect, current_task, default_client, handler
from chronosd import AsyncClient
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

async def wrong() -> None:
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
WRONG = {number for number, line in enumerate(PROGRAM.splitlines(), 1) if line.endswith("# wrong")}


def check(folder, *command):
    (folder / "program.py").write_text(PROGRAM)
    done = subprocess.run(
        [sys.executable, "-m", *command, "program.py"], cwd=folder, capture_output=True, text=True
    )
    assert done.returncode == 1, done.stdout + done.stderr
    return done.stdout


def test_mypy(tmp_path):
    (tmp_path / "mypy.ini").write_text(f"[mypy]\nstrict = True\nmypy_path = {ROOT}\nfollow_imports = silent")
    output = check(tmp_path, "mypy", "--no-site-packages")  # our dependencies take most of the time
    assert {int(line) for line in re.findall(r"program.py:(\d+): error", output)} == WRONG, output


@pytest.mark.pyright
def test_pyright(tmp_path, monkeypatch):
    monkeypatch.setenv("PYRIGHT_PYTHON_IGNORE_WARNINGS", "1")  # or it asks the network for a newer version
    settings = {"typeCheckingMode": "strict", "extraPaths": [str(ROOT)]}
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings))
    output = check(tmp_path, "pyright", "--outputjson", "--pythonpath", sys.executable)
    lines = {one["range"]["start"]["line"] + 1 for one in json.loads(output)["generalDiagnostics"]}
    assert lines == WRONG, output
