"""What happens on a system that is not Linux, simulated by taking away the names that it lacks."""

import os
import shlex
import signal
import subprocess
import sys

import pytest

from tests.support.apps.django_project import manage, write_project
from tests.support.daemons.other_systems import NOT_LINUX
from tests.support.manual.documents import blocks
from tests.support.waiting import LONG_S, wait_until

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
        async with AsyncClient.from_config("chronos.yaml", timeout=60) as client:
            return await client.enqueue("job")

    client = Client.from_config("chronos.yaml", timeout=60)
    for info in client.enqueue("job"), asyncio.run(enqueue()), add.enqueue(1, 2):
        assert Inspector.from_config("chronos.yaml").find_task(info.id).queue == "default"

def test_testing():
    assert run(add.bind(1, 2)) == Succeeded(b"3")
    with connect(RecordingClient(inline=True)):
        assert add.using(retention="1h").enqueue(1, 2).result() == 3

def test_server(chronosd_server):
    with Client(chronosd_server.url, timeout=60) as client:
        assert client.enqueue("job").id

def test_worker(chronosd_worker):
    task = chronosd_worker.client.enqueue("count", {}, retention="1h")
    chronosd_worker.wait_idle(60)
    assert chronosd_worker.client.status(task).state.label == "completed"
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
    async with AsyncClient(f"embedded://{state}", timeout=60) as client:
        return await client.enqueue("job")

with (
    EmbeddedServer(state),
    EmbeddedServer(state) as attached,
    Client(f"embedded://{state}", timeout=60) as client,
):
    print(attached.owned, client.enqueue("job").queue, asyncio.run(enqueue()).queue)
"""


NOT_UNIX = NOT_LINUX | {"NOT_UNIX": "1"}


@pytest.fixture(params=["unix", "windows"])
def elsewhere(request, daemon, proxy):
    # other packages' plugins know that this is Linux, and may import the names that were removed
    no_plugins = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    if request.param == "unix":
        return daemon(env=NOT_LINUX | no_plugins)
    return daemon(env=NOT_UNIX | no_plugins, redis_url=proxy.url)


@pytest.mark.parametrize(
    ("system", "command", "code", "reason"),
    [
        (NOT_LINUX, "bench", 1, "the benchmark requires Linux"),
        (NOT_LINUX, "demo --console", 2, "--console needs the Linux daemon"),
        (NOT_UNIX, "demo", 1, "the demo requires Linux"),
        (NOT_UNIX, "run --reload", 2, "restart after each edit"),
    ],
)
def test_what_a_system_cannot_do_is_rejected_in_one_line(daemon, system, command, code, reason):
    ended = daemon(env=system).run_command(*command.split())
    (line,) = ended.stderr.splitlines()
    assert reason in line
    assert (ended.returncode, ended.stdout) == (code, "")


def test_run_works_off_the_queues(elsewhere, client):
    elsewhere.write_config({"handlers": {"job": "handlers:job"}})
    elsewhere.write_handlers("def job(task): return 7")
    task = client.enqueue("job", retention="1h")
    ended = elsewhere.run_command("run", "--burst")
    assert ended.returncode == 0, ended.stderr
    assert client.result(task, timeout=1) == 7


@pytest.mark.slow
def test_the_demo_of_readme_accounts_for_every_task_and_leaves_nothing_behind(daemon, tmp_path):
    (temporary := tmp_path / ("long" * 30)).mkdir()
    words = blocks("README", "sh", "Try it")[0].rpartition("/chronosd ")[2].split()
    ended = daemon(env=NOT_LINUX | {"TMPDIR": str(temporary)}).run_command(*words)
    assert ended.stdout.endswith("nothing was lost\n"), ended.stdout + ended.stderr
    assert "started without a daemon" in ended.stdout
    assert (ended.returncode, ended.stderr, list(temporary.iterdir())) == (0, "", [])


@pytest.mark.slow
def test_the_first_task_of_readme_greets_and_is_reloaded(daemon, tmp_path):
    """Its commands are typed into a shell, apart from the activation of the environment."""
    env = daemon(env=NOT_LINUX | {"RUNTIME_DIRECTORY": None, "XDG_RUNTIME_DIR": None}).environment
    prelude = f'chronosd() {{ {shlex.quote(sys.executable)} -m chronosd "$@"; }}\n'
    start, enqueue = [block.partition("activate\n")[2] for block in blocks("README", "sh", "Your first task")]
    _, program = blocks("README", "python", "Your first task")
    hello, log = tmp_path / "hello", tmp_path / "terminal"

    def second_terminal(*words):
        ended = subprocess.run(words, cwd=hello, env=env, capture_output=True, text=True, timeout=LONG_S)
        return ended.stdout + ended.stderr

    def shell(text):
        return second_terminal("sh", "-c", prelude + text)

    def wait_for(text, count=1):
        wait_until(lambda: log.read_text().count(text) >= count, what=f"{text} in {log}")

    with log.open("w") as output:
        command = ["sh", "-c", f"trap : INT; {prelude}{start}"]
        first = subprocess.Popen(
            command, cwd=tmp_path, env=env, stderr=output, stdout=output, process_group=0
        )
    try:
        wait_for('"ready"')
        shell(enqueue)
        wait_for("hello, world")
        assert second_terminal(sys.executable, "-c", program) == "hello, bob\n"
        assert "tasks are running in an in-process worker" in shell("chronosd status")
        assert shell("chronosd check && chronosd doctor && chronosd top --once; echo $?").endswith("\n0\n")

        source = (hello / "tasks.py").read_text()
        (hello / "tasks.py").write_text("def greet(:")
        wait_for("the previous code keeps running")
        (hello / "tasks.py").write_text(source.replace("hello, {name}", "bye, {name}"))
        wait_for('"ready"', 2)
        assert second_terminal(sys.executable, "-c", program) == "bye, bob\n"
    finally:
        os.killpg(first.pid, signal.SIGINT)
        code = first.wait(LONG_S)
    assert code == 0, log.read_text()
    assert not (hello / ".chronosd/server.sock").exists()


@pytest.mark.slow
def test_the_other_commands_work(elsewhere):
    commands = ("--help", "check", "enqueue job --id first", "queue ls", "queue pause default", "top --once")
    for command in (*commands, "task show first"):
        ended = elsewhere.run_command(*command.split())
        assert ended.returncode == 0, ended.stderr
    assert "pending" in ended.stdout


def test_clients_and_test_tools_work_and_the_fixtures_with_a_server_need_unix(elsewhere):
    (elsewhere.directory / "test_app.py").write_text(TESTS)
    words = "-m pytest -q -rN -p chronosd.pytest_plugin --basetemp tmp test_app.py"
    *_, line, summary = manage(elsewhere, *words.split()).stdout.splitlines()
    if "NOT_UNIX" in elsewhere.environment:
        assert summary.startswith("2 passed, 2 errors")
        assert "embedded:// needs Unix sockets" in line
    else:
        assert summary.startswith("4 passed in")


def test_an_embedded_server_is_reached_under_a_long_path(daemon):
    ended = manage(daemon(env=NOT_LINUX), "-c", LONG_PATH)
    assert ended.stdout == "False default default\n", ended.stderr


@pytest.mark.parametrize(
    ("command", "remedy"),
    [
        ("status", "run the command on the daemon's host"),
        ("console remove-user anna", "edit it on the daemon's host"),
        ("queue ls --redis embedded://", "use a redis:// URL"),
    ],
)
def test_a_command_that_needs_unix_names_the_remedy(daemon, proxy, command, remedy):
    http = {"listen": "127.0.0.1:0", "console": True, "users_file": "users"}
    windows = daemon(env=NOT_UNIX, redis_url=proxy.url, http=http)
    (line,) = windows.run_command(*command.split()).stderr.splitlines()
    assert line.endswith(remedy)


def test_without_unix_init_avoids_the_embedded_server_and_check_warns_of_it(daemon):
    windows = daemon(env=NOT_UNIX, redis_url="embedded://")
    assert "embedded:// cannot run here" in windows.run_command("check").stderr
    assert "--reload" not in manage(windows, "-m", "chronosd", "init", "new").stdout
    assert "embedded" not in (windows.directory / "new/chronos.yaml").read_text()


def test_without_unix_manage_py_keeps_the_exit_code_and_a_json_argument(daemon, proxy, inspector):
    windows = daemon(env=NOT_UNIX, redis_url=proxy.url)
    write_project(windows.directory, {}, "del TASKS")
    words = ("-m", "django", "chronosd", "enqueue", "job", "--id", "first")
    ended = manage(windows, *words, r'{"name": "a \"b\" c"}')
    assert ended.returncode == 0, ended.stderr
    assert inspector.list_tasks("default", "pending").tasks[0].args == {"name": 'a "b" c'}
    assert manage(windows, *words, "--unknown").returncode == 2


def test_without_unix_a_folder_that_looks_like_proc_is_not_sampled(daemon):
    windows = daemon(env=NOT_UNIX)
    (windows.directory / "thread-self/children").mkdir(parents=True)
    code = (
        "import ctypes; del ctypes.PyDLL\n"  # on Windows it cannot load the C library
        "from chronosd.worker.auto.sampler import Sampler\n"
        "Sampler([], is_in_process=True, root='.').sample([])"
    )
    assert manage(windows, "-c", code).stderr == ""
