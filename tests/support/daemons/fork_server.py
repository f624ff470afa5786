"""Runs ``python -m MODULE``, ``-c CODE`` or ``SCRIPT`` by forking an interpreter that has chronosd loaded.

Imports cost more than everything else that most daemons and commands of the tests do. A forked process has
its own directory, environment and standard streams, is a child of the test's process, and runs the program to
its exit handlers. It differs from a new interpreter in three ways: it does not import chronosd, it shares its
hash seed with its siblings, and it does not destroy its modules at exit. A test that depends on one of these
has the marker ``fresh_interpreters``; the option of the same name applies to all tests.

Python reads some variables only when it starts, so each set of their values has its own server. For each
``preload``, that server forks a further one. A process with another ``PYTHONPATH`` may import other code, and
is never forked.
"""

import contextlib
import ctypes
import json
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import IO, Any

import chronosd
from tests.support.processes import OF_THE_SESSION

ROOT = Path(chronosd.__file__).resolve().parents[1]
_READ_AT_START = ("PYTHON", "LANG", "LC_", "TZ", "LD_")
_prctl = ctypes.CDLL(None).prctl

enabled = False
"""Whether programs are forked. conftest.py sets it for each test.

Benchmarks and the recorder of releases leave it off, and so start new interpreters.
"""


class Forked:
    """The part of ``subprocess.Popen`` that the tests use, for a child that a server has forked."""

    def __init__(self, pid: int, args: Sequence[str]) -> None:
        self.pid = pid
        self.args = args
        self.returncode: int | None = None
        self._reaping = threading.Lock()

    def poll(self) -> int | None:
        with self._reaping:
            if self.returncode is None:
                pid, status = os.waitpid(self.pid, os.WNOHANG)
                if pid:
                    self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        from chronosd import linux  # earlier releases, which never fork here, do not have it

        if self.returncode is None:
            with contextlib.suppress(ProcessLookupError), open(linux.pidfd_open(self.pid), "rb") as ended:
                select.select([ended], [], [], timeout)
        if (code := self.poll()) is None:
            raise subprocess.TimeoutExpired(self.args, timeout or 0)
        return code

    def kill(self) -> None:
        if self.poll() is None:
            os.kill(self.pid, signal.SIGKILL)


Process = Forked | subprocess.Popen[bytes]


class _Server:
    """A process of ``fork_server_main``, which exits when its socket is closed."""

    process: Process

    def __init__(self, variables: Mapping[str, str], preload: Sequence[str]) -> None:
        main = str(Path(__file__).with_name("fork_server_main.py"))
        self._socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs, open(os.devnull, "wb") as nothing:
            if preload:
                fds = [theirs.fileno(), nothing.fileno(), nothing.fileno()]  # the socket is its stdin
                self.process = _server(variables, ()).fork([main, "0", *preload], ROOT, variables, fds)
            else:
                self.process = subprocess.Popen(
                    [sys.executable, main, str(theirs.fileno())],
                    stdin=subprocess.DEVNULL,
                    stdout=nothing,
                    stderr=nothing,
                    pass_fds=[theirs.fileno()],
                    # setproctitle overwrites the environment, so its size limits the length of titles
                    env={**variables, "ROOM_FOR_TITLES": " " * 2000},
                )
        OF_THE_SESSION.add(self.process.pid)

    def fork(self, words: Sequence[str], cwd: Path, env: Mapping[str, str], fds: list[int]) -> Forked:
        request = {"words": list(words), "cwd": str(cwd), "env": dict(env)}
        socket.send_fds(self._socket, [json.dumps(request).encode()], fds)
        reply = self._socket.recv(100)
        assert reply, "the fork server has ended; --fresh-interpreters shows an error in an import"
        return Forked(int(reply), words)

    def close(self) -> None:
        self._socket.close()
        self.process.kill()
        self.process.wait()
        OF_THE_SESSION.discard(self.process.pid)


_servers: dict[object, _Server] = {}
_lock = threading.Lock()


def _server(variables: Mapping[str, str], preload: Sequence[str]) -> _Server:
    key = frozenset(variables.items()), tuple(preload)
    if key not in _servers:
        _servers[key] = _Server(variables, preload)
    return _servers[key]


def start(
    *words: str,
    cwd: Path,
    env: Mapping[str, str],
    stdin: IO[Any] | None = None,
    stdout: IO[Any],
    stderr: IO[Any],
    launcher: Sequence[str] = (),
    preload: Sequence[str] = (),
) -> Process:
    """Starts ``python WORDS`` with these files as its streams. It gets SIGTERM if the tests die.

    Args:
        launcher: a command to use instead of ``python -m MODULE``.
        preload: further modules that the server imports, because the program would.
    """
    with open(os.devnull, "rb") as nothing:
        streams = {"stdin": stdin or nothing, "stdout": stdout, "stderr": stderr}
        if launcher or not enabled or env.get("PYTHONPATH") != str(ROOT):
            die_with_tests = partial(_die_with, os.getpid())
            command = [*launcher, *words[2:]] if launcher else [sys.executable, *words]
            return subprocess.Popen(command, cwd=cwd, env=env, preexec_fn=die_with_tests, **streams)
        variables = {name: value for name, value in env.items() if name.startswith(_READ_AT_START)}
        variables.pop("PYTHONFAULTHANDLER", None)  # the forked process applies it
        fds = [stream.fileno() for stream in streams.values()]
        with _lock:
            return _server(variables, preload).fork(words, cwd, env, fds)


def run(
    *words: str,
    cwd: Path,
    env: Mapping[str, str],
    stdin: str = "",
    timeout_s: float,
    preload: Sequence[str] = (),
) -> subprocess.CompletedProcess[str]:
    """Runs ``python WORDS`` to its end, and captures its output."""
    with contextlib.ExitStack() as stack:
        given, out, err = (stack.enter_context(tempfile.TemporaryFile("a+")) for _ in range(3))
        given.write(stdin)
        given.seek(0)
        process = start(*words, cwd=cwd, env=env, stdin=given, stdout=out, stderr=err, preload=preload)
        try:
            code = process.wait(timeout_s)
        finally:
            process.kill()
            process.wait()
        out.seek(0)
        err.seek(0)
        return subprocess.CompletedProcess(words, code, out.read(), err.read())


def stop() -> None:
    """Ends all fork servers."""
    while _servers:
        _servers.popitem()[1].close()


def _die_with(parent: int) -> None:
    _prctl(1, int(signal.SIGTERM), 0, 0, 0)  # PR_SET_PDEATHSIG
    if os.getppid() != parent:
        os._exit(1)
