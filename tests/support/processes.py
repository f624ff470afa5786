"""Helpers for processes: wait for their end, pause them, and clean up those that a test leaves behind."""

import contextlib
import ctypes
import os
import signal
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

import psutil

from tests.support.waiting import LONG_S, PROMPT_S, wait_until

_WITHOUT_OVERRIDES = ["setpriv", "--inh-caps=-all", "--bounding-set=-dac_override,-dac_read_search"]
OBEYING = _WITHOUT_OVERRIDES if os.geteuid() == 0 else []
"""A command prefix that makes even root obey file permissions; empty for other users."""

OF_THE_SESSION: set[int] = set()
"""The ids of processes that may outlive a test."""


def gone(pid: int) -> bool:
    """Whether a process has ended. A zombie counts as ended."""
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def wait_gone(pids: Iterable[int], *, timeout_s: float = LONG_S) -> None:
    """Waits until none of *pids* lives."""
    waited = list(pids)
    wait_until(lambda: all(map(gone, waited)), timeout_s=timeout_s, what=f"the end of {waited}")


@contextlib.contextmanager
def paused(*pids: int) -> Iterator[None]:
    """Stops the processes for the block: they are there, keep their connections, and answer nothing."""
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        # A process's other threads keep running until one of them is scheduled and handles the signal.
        wait_until(lambda: all(map(_stands_still, pids)), what=f"the stop of {pids}")
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def _stands_still(pid: int) -> bool:
    return gone(pid) or psutil.Process(pid).status() == psutil.STATUS_STOPPED


def busy_workers(daemon) -> list[int]:
    """Returns the pids of the daemon's workers that hold tasks.

    Tests should kill only those, because killing a worker that is still loading increases its restart delay.
    """
    return [worker["pid"] for worker in daemon.ask("status")["workers"] if worker.get("tasks")]


def adopt_orphans() -> None:
    """Makes this process the parent of its descendants' orphans, so that ``end_leftovers`` finds them."""
    ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER


def end_leftovers() -> list[str]:
    """Kills and reaps this process's children, except those in ``OF_THE_SESSION``.

    Returns the pid and command line of each child that had to be killed. Children that have ended, or end
    soon, are only reaped: the workers of a supervisor that a test has killed become children of this process.
    """
    from chronosd.broker.embedded.tied_process import tied_processes  # earlier releases do not have it

    left = []
    for process in [process for process in tied_processes if process.pid not in OF_THE_SESSION]:
        process.untie()
    kept = OF_THE_SESSION | {process.watcher.pid for process in tied_processes}
    for pid in children_of(os.getpid()):
        if pid in kept:
            continue
        with contextlib.suppress(ChildProcessError, ProcessLookupError, psutil.Error):
            if os.waitpid(pid, os.WNOHANG)[0] == pid:
                continue
            if _ends(pid):
                continue
            left.append(f"{pid}: {' '.join(psutil.Process(pid).cmdline())[:200]}")
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
    return left


def _ends(pid: int) -> bool:
    """Waits up to `PROMPT_S` for a child to exit, as orphans of a daemon do, and returns whether it did."""
    until = time.monotonic() + PROMPT_S
    while time.monotonic() < until:
        time.sleep(0.01)
        if os.waitpid(pid, os.WNOHANG)[0] == pid:
            return True
    return False


def cpu_s(pid: int) -> float:
    """The CPU time of a process and all its descendants, running or reaped."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except FileNotFoundError, ProcessLookupError:
        return 0.0
    ticks = sum(map(int, fields[11:15]))  # utime, stime, cutime and cstime
    return ticks / os.sysconf("SC_CLK_TCK") + sum(map(cpu_s, children_of(pid)))


def children_of(parent: int) -> list[int]:
    """The direct children of a process, as the kernel lists them (psutil would read every process)."""
    try:
        return [
            int(pid)
            for task in Path(f"/proc/{parent}/task").iterdir()
            for pid in (task / "children").read_text().split()
        ]
    except FileNotFoundError, ProcessLookupError:  # a kernel without that file, or a thread that has ended
        try:
            return [child.pid for child in psutil.Process(parent).children()]
        except psutil.NoSuchProcess:
            return []
