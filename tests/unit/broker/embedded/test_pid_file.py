"""A start warns of data that was copied from under a running server, and of no other data."""

import subprocess
import time

import pytest

from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.supervisor.processes.embedded import EmbeddedServerProcess
from chronosd.supervisor.selector import Selector
from tests.support.waiting import LONG_S, wait_until

pytestmark = pytest.mark.integration

FREE_INODE = "if lsattr -dv state; then rm -r state; else mv state kept; fi"
"""Lets the next directory reuse the inode number, if the file system has generations to tell them apart."""
CASES = {
    # the commands while the server runs, its end, the commands after that, and whether a start warns
    "copied": ("cp -a state next", "stop", "", True),
    "copied without dot files": ("mkdir next; cp -a state/* next/", "stop", "", True),
    "linked": ("cp -al state next", "stop", "", True),
    "copied away and back": (
        "cp -a state away",
        "stop",
        f"{FREE_INODE}; cp -a away state; mv state next",
        True,
    ),
    "killed": ("", "kill", "mv state next", False),
    "killed after a backup": ("cp -al state backup", "kill", "chmod -R go-w state; mv state next", False),
    "renamed and killed": ("mv state next", "kill", "", False),
    "stopped and copied": ("", "stop", "cp -a state next", False),
    "renamed, stopped and copied": ("mv state moved", "stop", "cp -a moved next", False),
}


def log_of_a_start(directory, capfd):
    selector = Selector()
    process = EmbeddedServerProcess(EmbeddedServer(directory), selector)
    try:
        wait_until(lambda: process.tick(time.monotonic()) or process.is_ready)
    finally:
        process.stop()
        selector.close()
    return capfd.readouterr().err


@pytest.mark.parametrize("case", CASES)
def test_only_the_first_start_on_a_copy_of_a_running_server_warns(tmp_path, capfd, case):
    while_running, end, afterwards, warns = CASES[case]
    with EmbeddedServer(tmp_path / "state").start(LONG_S) as server:
        subprocess.run(["sh", "-ec", while_running], cwd=tmp_path, check=True)
        getattr(server, end)()
    subprocess.run(["sh", "-ec", afterwards], cwd=tmp_path, check=True)
    first, second = (log_of_a_start(tmp_path / "next", capfd) for _ in range(2))
    assert (first.count("may be outdated"), second.count("may be outdated")) == (warns, 0)
