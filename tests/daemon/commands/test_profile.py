"""``chronosd profile`` finds the line that is slow, blocks or leaks."""

import json
import os
import re
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count

import psutil
import pytest

from chronosd import State
from tests.support.apps.profiled import COMPUTES, SECRET, SETUPS, WAITS, start_job
from tests.support.waiting import LONG_S, wait_until

SOURCE = """
import asyncio, ctypes, gc, json, mmap, os, sys, threading, time, tracemalloc

async def blocker(task):
    while True:
        time.sleep(0.8)
        await asyncio.sleep(0.01)

def sleeper(task):
    open(f"sleeps-{os.getpid()}", "w").close()
    while True:
        if sys.getswitchinterval() < 0.001:
            open(f"sampled-{os.getpid()}", "w").close()
        time.sleep(0.01)

def settings(task):
    return [sys.getswitchinterval(), gc.get_threshold(), tracemalloc.is_tracing()]

def until_traced(task):
    open("started", "w").close()
    while not tracemalloc.is_tracing():
        time.sleep(0.01)
    if (pid := os.fork()) == 0:
        os._exit(tracemalloc.is_tracing() or gc.get_threshold()[0] == 0)
    while tracemalloc.is_tracing():  # as if tracing had slowed it down without limit
        time.sleep(0.01)
    return os.waitpid(pid, 0)[1]

def slow_in_c(task):
    if tracemalloc.is_tracing():  # like a large json.loads, during which the profiler cannot stop
        ctypes.PyDLL(None).sleep(600)
    return tracemalloc.is_tracing()

KEPT = []

def grow(task):
    KEPT.append(b"x" * (300 << 20))

def grow_in_c(task):
    while not tracemalloc.is_tracing():
        time.sleep(0.01)
    KEPT.append(mmap.mmap(-1, 100 << 20, flags=mmap.MAP_PRIVATE | mmap.MAP_POPULATE))

def slowed(task):
    with open(f"runs-{task.id}", "a") as file:
        file.write("x")
    if is_traced := tracemalloc.is_tracing():
        ctypes.PyDLL(None).sleep(5)
        time.sleep(0.1)
    return is_traced

async def slowed_async(task):
    is_traced = slowed(task)
    await asyncio.sleep(0.1)
    return is_traced

def audit():
    pass

def screen(task):
    while True:
        is_blocked = -1 in BLOCKED
        audit()

BLOCKED = list(range(300_000))

async def screen_in_thread(task):
    while True:
        await asyncio.to_thread(screen_last, task)

def screen_last(task):
    return -1 in BLOCKED

async def frozen(task):
    open("frozen", "w").close()
    threading.Event().wait()
"""
LEAKING = """
import json, time
KEPT = []

def work(secret):
    open("truth", "w").close()
    while True:
        KEPT.append(json.loads('"' + secret * 300 + '"'))
        time.sleep(0.02)
"""


@pytest.fixture
def start(daemon):
    def start(**keys):
        kinds = re.findall(r"def (\w+)\(task\)", SOURCE)
        return daemon(
            handlers=SOURCE, config={"handlers": {k: f"handlers:{k}" for k in kinds}, **keys}
        ).start()

    return start


def call(client, kind):
    return client.result(client.enqueue(kind, retention="1h"), timeout=LONG_S)


def profile(one, *words):
    done = one.run_command("profile", "--json", "--seconds=1", *words)
    assert SECRET not in done.stdout + done.stderr
    assert "failed" not in done.stderr
    return json.loads(done.stdout)["lines"] if done.returncode == 0 else []


@pytest.mark.parametrize(
    "setup",
    [
        pytest.param(s, marks=[pytest.mark.slow] if s in ("gevent", "celery", "django") else [])
        for s in SETUPS
    ],
)
def test_the_computing_line_and_the_waiting_line_are_told_apart(daemon, setup):
    start_job(one := daemon(), setup)

    def has_both():
        seen = [
            (line["source"], next(iter(line["states"]))) for line in profile(one) if "job" in line["kind"]
        ]
        return (COMPUTES, "computing") in seen and any(WAITS in s and state == "waiting" for s, state in seen)

    wait_until((one.directory / "truth").exists)
    wait_until(has_both)


@pytest.mark.slow
@pytest.mark.parametrize("setup", ["threads", "celery", "django"])
def test_a_leak_is_shown_with_its_kind_and_line(daemon, setup):
    start_job(one := daemon(), setup, LEAKING)
    wait_until((one.directory / "truth").exists)

    lengths = count(2, 4)  # on a crowded host, a short profile has too few snapshots

    def growing():
        lines = profile(one, "--memory", f"--seconds={next(lengths)}")
        return [line for line in lines if "growing" in line["states"]]

    line = wait_until(growing)[0]
    assert line["kind"] == ("shop.tasks.job" if setup == "django" else "job")
    assert line["source"].startswith("KEPT.append(")
    assert line["beneath"].startswith("json/decoder.py:")


def test_a_slow_operator_in_a_thread_is_shown_at_its_line_or_with_a_warning(start, client):
    one = start()

    def slowest(kind):
        lines = profile(one, kind)
        return [line["source"] for line in lines if line["kind"] == kind and "handlers.py" in line["line"]][
            :1
        ]

    def is_last_line_shown():  # its task has ended by the time the GIL is released
        client.enqueue_many([("screen_last", None)] * 500)
        return slowest("screen_last") == ["return -1 in BLOCKED"]

    wait_until(is_last_line_shown)
    client.enqueue("screen")
    wait_until(lambda: slowest("screen") == ["is_blocked = -1 in BLOCKED"])

    def readers():
        for child in psutil.Process(one.pid).children():
            with suppress(psutil.Error):
                if " ".join(child.cmdline()).startswith("chronosd: profiler"):
                    return child
        return None

    def warns_without_reader():
        wait_until(lambda: not readers())
        with ThreadPoolExecutor() as pool:
            answer = pool.submit(one.ask, "profile", seconds=2)
            wait_until(lambda: readers() or answer.done())
            if reader := readers():
                with suppress(psutil.Error):
                    reader.kill()  # to the worker, a refused read looks the same
        return "may be later than the slow line" in str(answer.result().get("notes"))

    wait_until(warns_without_reader)


@pytest.mark.slow
def test_a_slow_last_line_in_to_thread_is_shown(start, client):
    one = start(shutdown_timeout="10ms")
    client.enqueue("screen_in_thread")
    wait_until(lambda: "return -1 in BLOCKED" in [line["source"] for line in profile(one)[:1]])


def test_an_empty_profile_names_the_other_daemon_or_the_line_that_blocks_throughout(start, client):
    here, there = start(queues=["idle"]), start(shutdown_timeout="1s", kill_grace="1s")
    client.enqueue("frozen")
    wait_until((there.directory / "frozen").exists)
    named = f"frozen runs on daemon {there.ask('status')['name']} "
    wait_until(lambda: named in here.run_command("profile", "frozen", "--seconds=1").stderr)
    blocked = r'blocked at File ".*handlers.py", line \d+, in frozen: threading.Event\(\).wait\(\)'
    wait_until(lambda: re.search(blocked, there.run_command("profile", "frozen", "--seconds=1").stderr))


def test_memory_that_tracing_cannot_see_is_shown_as_resident(start, client):
    one = start()
    client.enqueue("grow_in_c")

    def has_grown():
        shown = one.run_command("profile", "--memory", "--seconds=2").stdout
        assert "tracing cannot see" in shown
        before, after = re.search(r"resident memory went from (\d+) MiB to (\d+) MiB", shown).groups()
        client.enqueue("grow_in_c")
        return int(after) - int(before) > 50

    wait_until(has_grown)


def test_doctor_names_the_command_that_finds_a_blocker_also_in_another_kinds_profile(start, client):
    one = start()
    client.enqueue("sleeper")
    wait_until(lambda: [*one.directory.glob("sleeps-*")])
    client.enqueue("blocker")
    wait_until(lambda: one.ask("status")["workers"][0]["often_late"])

    def late_loops():
        findings = json.loads(one.run_command("doctor", "--json").stdout)["findings"]
        return [finding for finding in findings if finding["code"] == "late-loop"]

    assert wait_until(late_loops)[0]["remedy"] == "to find the line: chronosd profile"
    assert "profile" not in [record["command"] for record in one.log_records("command received")]
    blamed = r"blocker blocked the event loop .* at blocker \(handlers.py:6\)\n\nsleeper: "
    wait_until(lambda: re.search(blamed, one.run_command("profile", "sleeper", "--seconds=2").stdout))
    folded = r"^blocker;blocker \(handlers.py:6\);\[blocking\] \d+$"
    wait_until(lambda: re.search(folded, one.run_command("profile", "--folded", "--seconds=2").stdout, re.M))


@pytest.mark.slow(in_gate=True)
def test_a_profile_survives_a_kill_and_a_reload_and_ends_at_ctrl_c(start, client):
    one = start()
    client.enqueue("sleeper")

    def wait_sampled(workers):
        wait_until(lambda: len([*one.directory.glob("sampled-*")]) == workers)

    words = [sys.executable, "-m", "chronosd", "profile", "--seconds=300"]
    with subprocess.Popen(
        words, cwd=one.directory, env=one.environment, stdout=subprocess.PIPE, text=True
    ) as command:
        try:
            wait_sampled(1)
            assert "another profile is running" in one.ask("profile", seconds=1)["error"]
            os.kill(one.worker_pids()[0], signal.SIGKILL)
            wait_sampled(2)
            assert one.ask("reload", wait=True)["ok"]
            client.enqueue("sleeper")
            wait_sampled(3)
            command.send_signal(signal.SIGINT)
            shown = command.communicate(timeout=LONG_S)[0]
        finally:
            command.kill()
    assert command.returncode == 0
    assert re.search(r"s in 3 workers.*\nsleeper: .* sleeper \(handlers.py:\d+\)", shown, re.DOTALL)


def test_tracing_memory_ends_before_a_timeout_and_leaves_no_setting_changed(start, client, queue):
    one = start()
    before = call(client, "settings")
    task = client.enqueue("until_traced", timeout="40s", max_retry=0, retention="1h")
    wait_until((one.directory / "started").exists)
    done = one.run_command("profile", "--memory", "--seconds=300")
    assert done.stderr.startswith("tracing memory slows down one worker")
    assert "so that a task of until_traced is not delayed for long" in done.stderr
    assert client.result(task, timeout=LONG_S) == 0, "a forked child inherits the profiler's settings"

    idle = one.run_command("profile", "--seconds=1")
    assert (idle.returncode, "no task was seen" in idle.stderr) == (1, True)
    wait_until(lambda: call(client, "settings") == before)
    assert not queue.ids(State.ARCHIVED)
    wait_until(lambda: "it has no kind 'typo'" in one.run_command("profile", "typo", "--memory").stderr)
    assert [one.ask("profile", seconds=bad)["code"] for bad in (0, 301, "1", None)] == [2] * 4


@contextmanager
def tracing(one, client):
    words = [sys.executable, "-m", "chronosd", "profile", "--memory", "--seconds=300"]
    with subprocess.Popen(words, cwd=one.directory, env=one.environment) as command:
        try:
            wait_until(lambda: call(client, "settings")[2])
            yield
        finally:
            command.kill()


@pytest.mark.parametrize(
    ("kind", "concurrency"),
    [
        ("slowed", 2),
        pytest.param("slowed", 1, marks=pytest.mark.slow),
        pytest.param("slowed_async", 1, marks=pytest.mark.slow),
    ],
)
def test_the_time_under_tracing_does_not_count_towards_a_timeout(start, client, kind, concurrency):
    one = start(kill_grace="1s", concurrency=concurrency)

    def was_traced():  # on a crowded host, tracing may end before the handler is called
        with tracing(one, client):
            task = client.enqueue(kind, timeout="3s", max_retry=0, retention="1h")
            is_traced = client.result(task, timeout=LONG_S)
        assert (one.directory / f"runs-{task.id}").read_text() == "x"
        one.ask("profile", end=True)
        return is_traced

    wait_until(was_traced)


@pytest.mark.slow
@pytest.mark.parametrize("stall_timeout", ["8s", "1h"])
def test_a_task_that_tracing_stalls_inside_one_call_keeps_its_last_attempt(start, client, stall_timeout):
    with tracing(start(kill_grace="1s", stall_timeout=stall_timeout), client):
        task = client.enqueue("slow_in_c", timeout="5s", max_retry=0, retention="1h")
        assert client.result(task, timeout=LONG_S) is False


@pytest.mark.slow
def test_tracing_memory_ends_before_celerys_soft_time_limit(daemon):
    one = daemon()
    start_job(one, "celery", LEAKING + "from celery import Task\nTask.soft_time_limit = 40\n")
    wait_until((one.directory / "truth").exists)
    assert "is not delayed for long" in one.run_command("profile", "--memory", "--seconds=300").stderr
    assert "SoftTimeLimitExceeded" not in one.log_text()


def test_a_worker_that_is_recycled_for_memory_names_its_kinds(start, client):
    one = start(recycle={"max_memory": "250MiB"})
    for kind in ("settings", "settings", "grow"):
        call(client, kind)
    record = wait_until(lambda: one.log_records("replacing worker"))[0]
    assert record["ran_most"].startswith("settings (2)")
    assert record["to_find_a_leak"].startswith("chronosd profile --memory")
