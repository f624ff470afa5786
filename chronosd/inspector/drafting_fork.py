"""Starts the child of :mod:`chronosd.inspector.drafting` as a fork, which saves importing chronosd again.

Only a command can do this. The web process has threads, and sockets that the application must not inherit.
"""

import os
import signal
import sys
from typing import IO

from chronosd import linux
from chronosd.handlers.loading.imports import installed_path
from chronosd.inspector.drafting import GREETING


class Fork:
    """A fork of this process that serves drafting requests, and ends with it. It needs Linux."""

    def __init__(self) -> None:
        self.returncode: int | None = None
        (requests, stdin), (stdout, replies) = os.pipe(), os.pipe()
        parent = os.getpid()
        self.pid = os.fork()
        if self.pid == 0:
            try:
                os.setsid()
                linux.prctl(linux.PR_SET_PDEATHSIG, signal.SIGKILL)
                if os.getppid() == parent:
                    _serve(requests, replies)
            finally:
                os._exit(1)
        os.close(requests)
        os.close(replies)
        self.stdin: IO[bytes] | None = os.fdopen(stdin, "wb")
        self.stdout: IO[bytes] | None = os.fdopen(stdout, "rb")

    def kill(self) -> None:
        os.kill(self.pid, signal.SIGKILL)

    def wait(self) -> int:
        if self.returncode is None:
            self.returncode = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        return self.returncode


def _serve(requests: int, replies: int) -> None:
    """Makes the fork look like a new interpreter whose standard streams cannot reach the pipes."""
    from chronosd.inspector.drafting_child import serve

    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    sys.stdin, sys.stdout = open(os.devnull), sys.stderr  # noqa: SIM115
    sys.dont_write_bytecode = True
    sys.path[:] = installed_path()
    del sys.argv[1:]
    os.write(replies, GREETING)
    serve(os.fdopen(requests, "rb"), os.fdopen(replies, "wb"))
