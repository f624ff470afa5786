"""With ``overlap_workers: false``, no process starts before the one that it replaces has exited."""

import shlex
import signal
import subprocess
import sys
import time

import httpx
import pytest

from tests.support.interfaces.scrape import address, get, scrape, total
from tests.support.servers.ports import free_ports
from tests.support.waiting import LONG_S, wait_until

slow = pytest.mark.slow

HANDLERS = """
import atexit, os, time
from contextlib import asynccontextmanager
from tests.support.apps.ledger import Ledger

ledger = Ledger.of_environment()
VERSION = "1"

@asynccontextmanager
async def model():
    ledger.write("load", "-", note=VERSION)
    atexit.register(ledger.write, "exit", "-", note=VERSION)
    while VERSION == "slow" and not os.path.exists("loaded"):
        time.sleep(0.01)
    if VERSION == "broken":
        raise MemoryError("the model is too large")
    yield

def hold(task):
    ledger.write("start", task.id, note=VERSION)
    while not os.path.exists("go"):
        time.sleep(0.01)
"""
KEYS = {"overlap_workers": False, "handlers": {"hold": "handlers:hold"}, "lifespan": "handlers:model"}


@pytest.fixture
def busy(daemon, client):
    """Starts a daemon that runs the task `first` until the file `go` exists."""

    def start(more="", **keys):
        one = daemon(config=KEYS | keys, handlers=HANDLERS + more).start()
        client.enqueue("hold", task_id="first")
        wait_until(one.ledger.starts)
        return one

    return start


def events(one):
    return [f"{entry.what} {entry.note}" for entry in one.ledger.entries()]


def deploy(one, version, more=""):
    one.write_handlers(f"{HANDLERS}{more}\nVERSION = {version!r}")


def wait_for_drain(one):
    wait_until(lambda: [worker["state"] for worker in one.ask("status")["leaving"]] == ["draining"])


def finish_reload(one):
    (one.directory / "go").touch()
    return wait_until(lambda: one.ask("status")["reload"]["last"])


@pytest.mark.parametrize("signum", [signal.SIGHUP, pytest.param(signal.SIGUSR2, marks=slow)])
def test_a_second_request_joins_the_waiting_reload_with_its_code_and_file(busy, client, signum):
    one = busy()
    one.send(signum)
    wait_for_drain(one)
    client.enqueue("hold")
    deploy(one, "2")
    one.write_config(KEYS | {"concurrency": 3})
    one.ask("restart")
    assert finish_reload(one)["ok"]
    wait_until(lambda: len(one.ledger.starts()) == 2)
    assert events(one) == ["load 1", "start 1", "exit 1", "load 2", "start 2"]
    status = one.ask("status")
    assert (status["state"], [pool["concurrency"] for pool in status["pools"].values()]) == ("running", [3])
    assert "has changed since" not in one.run_command("doctor").stdout


def test_a_failed_check_drains_nothing_and_a_failed_start_brings_the_previous_code_back(busy, client):
    one = busy()
    deploy(one, "2", "import missing")
    assert not one.ask("reload", wait=True)["ok"]
    assert one.ask("status")["leaving"] == []

    (one.directory / "go").touch()
    deploy(one, "broken")
    assert "the model is too large" in one.ask("reload", wait=True)["error"]
    client.enqueue("hold")
    wait_until(lambda: len(one.ledger.starts()) == 2)
    assert events(one) == ["load 1", "start 1", "exit 1", "load broken", "load 1", "start 1"]


@slow
def test_a_broken_second_request_does_not_cancel_a_slow_start_and_leave_no_workers(busy, client):
    one = busy()
    (one.directory / "go").touch()
    deploy(one, "slow")
    one.ask("reload")
    wait_until(lambda: "load slow" in events(one))
    time.sleep(5)  # after this time, a request cancels a reload with an overlap
    deploy(one, "3", "import missing")
    one.ask("reload")
    (one.directory / "loaded").touch()
    client.enqueue("hold")
    wait_until(lambda: len(one.ledger.starts()) == 2)
    assert events(one)[-1] == "start slow"


def test_only_a_taken_port_postpones_the_check_of_the_imports(busy):
    listen = f"import socket\nserver = socket.create_server(('127.0.0.1', {free_ports(1)[0]}))"
    one = busy(listen)
    (one.directory / "go").touch()
    deploy(one, "2", "raise ValueError('Address already in use')")
    assert not one.ask("reload", wait=True)["ok"]
    deploy(one, "3", listen)
    assert "checked only after" in one.ask("reload", wait=True)["warnings"][0]
    assert events(one) == ["load 1", "start 1", "exit 1", "load 3"]


@slow
def test_the_new_workers_wait_for_redis(busy, proxy):
    one = busy(redis=proxy.url)
    one.ask("reload")
    wait_for_drain(one)
    proxy.mode = "refuse"
    wait_until(lambda: not one.ask("status")["redis"]["reached"])
    (one.directory / "go").touch()
    wait_until(lambda: not one.ask("status")["leaving"])
    until_s = one.ask("status")["redis"]["away_s"] + 1
    wait_until(lambda: one.ask("status")["redis"]["away_s"] > until_s)
    assert one.ask("status")["reload"]["stage"] == "draining"
    proxy.mode = "pass"
    assert finish_reload(one)["ok"]
    assert events(one) == ["load 1", "start 1", "exit 1", "load 1"]


@slow(in_gate=True)
def test_each_report_names_the_awaited_task_and_its_command_completes_the_reload(busy, client, inspector):
    one = busy(http={"listen": "127.0.0.1:0", "console": True}, kill_grace="100ms")
    one.ask("reload")
    wait_until(lambda: "wait for task first (hold)" in one.ask("status")["status"])
    wait_until(lambda: total(scrape(address(one)), "chronos_replacement_wait_seconds") > 0)
    assert get(address(one), "/readyz")[0] == 200

    cancel = "chronosd task cancel default first --force"
    assert cancel in one.run_command("status").stdout
    assert cancel in one.run_command("doctor").stdout
    with httpx.Client(follow_redirects=True, timeout=LONG_S, trust_env=False) as browser:
        browser.get(one.ask("console", user="anna")["link"])
        page = f"http://{address(one)}/"
        wait_until(lambda: "Task first: the daemon starts no task" in browser.get(page).text)
        assert "Cancel by force" in browser.get(page).text

    # as on another host
    (found,) = wait_until(lambda: [one for one in inspector.examine().findings if one.task_id == "first"])
    assert (found.code, found.commands) == ("reload-waits", (cancel,))
    client.enqueue("hold", task_id="second")
    assert cancel in one.run_command("task", "show", "second").stdout

    assert one.run_command(*shlex.split(cancel)[1:]).returncode == 0
    wait_until(lambda: one.ledger.starts()["second"])
    assert finish_reload(one)["ok"]
    assert one.ask("status")["awaited_tasks"] == []


@slow
@pytest.mark.parametrize("words", [["reload"], ["restart", "--json"]], ids=" ".join)
def test_a_command_that_waits_names_the_awaited_task_on_stderr(busy, words):
    one = busy()
    stderr = one.directory / "stderr"
    with stderr.open("w") as file:
        waiting = subprocess.Popen(
            [sys.executable, "-m", "chronosd", *words, "--wait"],
            cwd=one.directory,
            env=one.environment,
            stdout=subprocess.PIPE,
            stderr=file,
            text=True,
        )
    with waiting:
        try:
            wait_until(lambda: "chronosd task cancel default first --force" in stderr.read_text())
            awaited_s = one.ask("status")["awaited_tasks"][0]["awaited_s"]
            wait_until(lambda: one.ask("status")["awaited_tasks"][0]["awaited_s"] > awaited_s + 3)
        finally:
            (one.directory / "go").touch()
        stdout, _ = waiting.communicate(timeout=LONG_S)
    assert waiting.returncode == 0
    assert stderr.read_text().count("this task of kind 'hold'") == 1
    assert "hold" not in stdout


@slow
@pytest.mark.parametrize("limit", [{"max_tasks": 2}, {"max_memory": "1MiB"}], ids=str)
def test_a_recycled_worker_exits_first_and_a_long_wait_for_it_is_reported(busy, client, limit):
    one = busy(recycle=limit)
    if "max_tasks" in limit:
        client.enqueue("hold")
    wait_until(lambda: any(task["id"] == "first" for task in one.ask("status")["awaited_tasks"]))
    assert "recycling-waits" in one.run_command("doctor", "--json").stdout
    (one.directory / "go").touch()
    wait_until(lambda: events(one).count("load 1") == 2)
    assert [event for event in events(one) if event != "start 1"] == ["load 1", "exit 1", "load 1"]


@slow
def test_a_memory_limit_below_a_new_workers_size_does_not_recycle_it_before_a_task(daemon):
    one = daemon(config=KEYS | {"recycle": {"max_memory": "1MiB"}}, handlers=HANDLERS).start()
    until_s = one.ask("status")["uptime_s"] + 3  # the limit is checked every second
    wait_until(lambda: one.ask("status")["uptime_s"] > until_s)
    assert one.ask("status")["recycled"] == {}


def test_scaling_up_waits_for_the_worker_that_scaling_down_has_removed(busy, client):
    one = busy(workers=2, concurrency=1)
    client.enqueue("hold")
    wait_until(lambda: len(one.ledger.starts()) == 2)
    one.ask("scale", count=1)
    one.ask("scale", count=3)
    wait_until(lambda: 2 in [worker["index"] for worker in one.ask("status")["workers"]])
    assert [worker["index"] for worker in one.ask("status")["workers"]] == [0, 2]
    (one.directory / "go").touch()
    wait_until(lambda: one.ask("status")["ready"] == 3)


CALLS = """
import subprocess, sys
def call(task):
    done = subprocess.run([sys.executable, "-m", "chronosd", task.args], capture_output=True, text=True)
    ledger.write("end", task.id, note=str(done.returncode))
"""


def test_a_task_that_reloads_or_stops_its_own_daemon_does_not_wait_for_itself(daemon, client):
    keys = KEYS | {"handlers": {"call": "handlers:call"}, "shutdown_timeout": "1h"}
    one = daemon(config=keys, handlers=HANDLERS + CALLS).start()
    client.enqueue("call", "reload")
    assert wait_until(lambda: one.ask("status")["reload"]["last"])["ok"]
    client.enqueue("call", "stop")
    assert one.wait() == 0
    assert events(one).count("end 0") == 2
