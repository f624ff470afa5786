"""Reconnects and reloads leave nothing behind in the supervisor."""

import signal
import sys

import psutil
import pytest

from tests.support.waiting import wait_until

ROUNDS = 20
MAX_BYTES = 250_000
"""For caches, and for connections that were not open yet at the first count."""

# Resident memory would hide the growth for as long as the heap has free space.
REPORTING = """
import os, signal, sys, tracemalloc
from chronosd.cli.main import main

def report(*_):
    if not tracemalloc.is_tracing():
        tracemalloc.start()
    os.symlink(str(tracemalloc.get_traced_memory()[0]), "allocated")

signal.signal(signal.SIGRTMIN, report)
sys.exit(main())
"""


def allocated_bytes(one):
    """What the supervisor has allocated since the first call, and not freed."""
    report = one.directory / "allocated"
    report.unlink(missing_ok=True)
    one.send(signal.SIGRTMIN)
    wait_until(report.is_symlink, what="the report")
    return int(report.readlink().name)


def assert_no_growth(one, repeat):
    supervisor = psutil.Process(one.start(launcher=[sys.executable, "-c", REPORTING]).pid)
    allocated_bytes(one)
    for _ in range(3):  # first uses import modules and fill caches
        repeat()
    memory, descriptors = allocated_bytes(one), supervisor.num_fds()
    for _ in range(ROUNDS):
        repeat()
    assert allocated_bytes(one) - memory < MAX_BYTES
    wait_until(lambda: supervisor.num_fds() <= descriptors + 2, what="no further descriptors")


@pytest.mark.slow
def test_reconnects_leave_nothing_behind(daemon, proxy):
    one = daemon(redis_url=proxy.url, log={"level": "info", "format": "json"})

    def reconnect():
        proxy.mode = "refuse"
        wait_until(lambda: not one.ask("status")["redis"]["reached"], what="the outage")
        proxy.mode = "pass"
        wait_until(lambda: one.ask("status")["redis"]["reached"], what="the new connection")

    assert_no_growth(one, reconnect)


@pytest.mark.slow
def test_reloads_leave_nothing_behind(daemon):
    one = daemon(log={"level": "info", "format": "json"})

    def reload():
        assert one.ask("reload", wait=True)["ok"]
        wait_until(lambda: not one.ask("status")["leaving"], what="the end of the old worker")

    assert_no_growth(one, reload)
