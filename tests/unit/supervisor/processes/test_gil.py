"""The reader of a worker's memory finds the GIL's holder, and cannot harm its caller."""

import math
import os
import resource
import signal
import subprocess
import sys
import time

import pytest

from chronosd.supervisor.processes import gil
from tests.support.waiting import LONG_S, wait_until

pytestmark = pytest.mark.integration

HOLDER = """
import ctypes, threading

def hold():
    ctypes.PyDLL(None).sleep(600)

threading.Thread(target=hold, name="handler-3").start()
"""


@pytest.fixture(autouse=True)
def _no_pause(monkeypatch):
    monkeypatch.setattr(gil, "_paused_until", -math.inf)
    monkeypatch.setattr(gil, "_READ_S", LONG_S)


def test_the_holder_is_found_with_its_line():
    def holder():
        try:
            found = gil.find_holder(process.pid)
        except OSError:  # the interpreter is still starting
            return None
        return found and "line 5 in hold" in found.stack and found

    tracer = f"import ctypes; ctypes.CDLL(None).prctl(0x59616D61, {os.getpid()}, 0, 0, 0)"
    with subprocess.Popen([sys.executable, "-c", tracer + HOLDER]) as process:
        try:
            assert wait_until(holder).number == 3
        finally:
            process.kill()


def test_a_refused_read_is_an_error():
    with pytest.raises(OSError, match="Error"):
        gil.find_holder(2**22 + 1)  # beyond any pid


def crash(pid):
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGSEGV])
    os.kill(os.getpid(), signal.SIGSEGV)


def test_a_reader_that_crashes_is_an_error_and_is_not_started_again_soon(monkeypatch):
    monkeypatch.setattr(gil, "_read", crash)
    monkeypatch.setattr(gil, "_PAUSE_S", math.inf)
    for problem in ("has not answered", "previous read"):
        with pytest.raises(OSError, match=problem):
            gil.find_holder(1)


def test_a_reader_that_hangs_is_killed(monkeypatch):
    killed, kill = [], os.kill
    monkeypatch.setattr(gil, "_read", lambda pid: time.sleep(3600))
    monkeypatch.setattr(gil, "_READ_S", 0.01)
    monkeypatch.setattr(os, "kill", lambda pid, signum: (killed.append(pid), kill(pid, signum)))
    with pytest.raises(OSError, match="has not answered"):
        gil.find_holder(1)
    assert os.waitstatus_to_exitcode(os.waitpid(killed[0], 0)[1]) == -signal.SIGKILL
