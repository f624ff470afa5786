"""What happens on a system that is not Linux, simulated by taking away the names that it lacks."""

import os

import pytest

from tests.support.daemon import ROOT
from tests.support.django_project import manage

TESTS = """
import asyncio, signal

from chronosd import AsyncClient, Client, Inspector, connect, handler
from chronosd.testing import RecordingClient, Succeeded, run

@handler
def add(a: int, b: int) -> int:
    return a + b

def test_clients():
    assert not hasattr(signal, "SIGRTMIN")

    async def enqueue():
        async with AsyncClient.from_config("chronos.yaml") as client:
            return await client.enqueue("job")

    for info in Client.from_config("chronos.yaml").enqueue("job"), asyncio.run(enqueue()), add.enqueue(1, 2):
        assert Inspector.from_config("chronos.yaml").find_task(info.id).queue == "default"

def test_testing():
    assert run(add.bind(1, 2)) == Succeeded(b"3")
    with connect(RecordingClient(inline=True)):
        assert add.using(retention="1h").enqueue(1, 2).result() == 3

def test_server(chronosd_server):
    with Client(chronosd_server.url) as client:
        assert client.enqueue("job").id
"""

LONG_PATH = """
import asyncio, glob, os, pathlib, socket

import psutil, pytest
from chronosd import AsyncClient, Client
from chronosd.broker.embedded.server import EmbeddedServer

state = pathlib.Path("long" * 30).absolute()
for address in ("\\0abstract", "x" * 104):
    with socket.socket(socket.AF_UNIX) as listener, pytest.raises(OSError):
        listener.bind(address)
assert not os.path.exists("/proc/self") and not glob.glob("/proc/*") and psutil.Process().children() == []

async def enqueue():
    async with AsyncClient(f"embedded://{state}") as client:
        return await client.enqueue("job")

with EmbeddedServer(state), EmbeddedServer(state) as attached, Client(f"embedded://{state}") as client:
    print(attached.owned, client.enqueue("job").queue, asyncio.run(enqueue()).queue)
"""


NOT_LINUX = {"PYTHONPATH": f"{ROOT / 'tests/support/not_linux'}{os.pathsep}{ROOT}"}


@pytest.fixture(params=["unix", "windows"])
def elsewhere(request, daemon, proxy):
    if request.param == "unix":
        return daemon(env=NOT_LINUX)
    return daemon(env=NOT_LINUX | {"NOT_UNIX": "1"}, redis_url=proxy.url)


@pytest.mark.parametrize("command", ["run", "run --reload", "demo", "bench"])
def test_a_command_that_needs_linux_says_so_in_one_line(elsewhere, command):
    ended = elsewhere.run_command(*command.split())
    (line,) = ended.stderr.splitlines()
    assert "needs Linux" in line
    assert "Clients, chronosd.testing and the commands enqueue, queue and task work" in line
    assert (ended.returncode, ended.stdout) == (1, "")


def test_the_other_commands_work(elsewhere):
    commands = ("--help", "check", "enqueue job --id first", "queue ls", "queue pause default", "top --once")
    for command in (*commands, "task show first"):
        ended = elsewhere.run_command(*command.split())
        assert ended.returncode == 0, ended.stderr
    assert "pending" in ended.stdout


def test_clients_and_test_tools_work_and_the_server_fixture_needs_unix(elsewhere):
    (elsewhere.directory / "test_app.py").write_text(TESTS)
    words = "-m pytest -q -rN -p no:xdist -p no:hypothesispytest --basetemp tmp test_app.py"
    *_, line, summary = manage(elsewhere, *words.split()).stdout.splitlines()
    if "NOT_UNIX" in elsewhere.environment:
        assert summary.startswith("2 passed, 1 error")
        assert line.startswith("chronosd_server: embedded:// needs unix sockets")
    else:
        assert summary.startswith("3 passed in")


def test_an_embedded_server_is_reached_under_a_long_path(daemon):
    ended = manage(daemon(env=NOT_LINUX), "-c", LONG_PATH)
    assert ended.stdout == "False default default\n", ended.stderr


@pytest.mark.parametrize(
    ("command", "remedy"),
    [
        ("status", "repeat the command on the daemon's host"),
        ("console remove-user anna", "edit it on the daemon's host"),
        ("queue ls --redis embedded://", "use a redis:// URL"),
    ],
)
def test_a_command_that_needs_unix_names_the_remedy(daemon, proxy, command, remedy):
    http = {"listen": "127.0.0.1:0", "console": True, "users_file": "users"}
    windows = daemon(env=NOT_LINUX | {"NOT_UNIX": "1"}, redis_url=proxy.url, http=http)
    (line,) = windows.run_command(*command.split()).stderr.splitlines()
    assert line.endswith(remedy)
