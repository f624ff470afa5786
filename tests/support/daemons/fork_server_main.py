"""The process behind ``fork_server``: imports chronosd once, then forks for each request on its socket."""

import atexit
import ctypes
import faulthandler
import gc
import importlib.metadata
import json
import os
import runpy
import select
import signal
import socket
import sys
import types

import setproctitle

from chronosd import linux

PRELOADED = (
    "chronosd.broker.connection.redis_py",
    "chronosd.cli.check",
    "chronosd.cli.commands",
    "chronosd.cli.control",
    "chronosd.cli.doctor",
    "chronosd.cli.enqueue",
    "chronosd.cli.toolkit.failure",
    "chronosd.cli.main",
    "chronosd.cli.queue",
    "chronosd.cli.run.command",
    "chronosd.cli.task.command",
    "chronosd.client.waits.waiter",
    "chronosd.inspector.inspector",
    "chronosd.inspector.operations",
    "chronosd.config.load",
    "chronosd.supervisor.main",
    "chronosd.web",
    "chronosd.worker.process.main",
    "chronosd.worker.process.preload",
)
"""What the supervisor and the most frequent commands import."""

_prctl = ctypes.CDLL(None).prctl


def serve(line):
    """Forks a process for each request on the socket ``line``.

    It returns only in a forked process, with the request and the descriptors of its three standard streams.
    """
    while True:
        request, fds, _, _ = socket.recv_fds(line, 1 << 18, 3)
        if not request:
            os._exit(0)
        if fork_orphan():
            return json.loads(request), fds
        for fd in fds:
            os.close(fd)


def fork_orphan():
    """Forks through an intermediate process that exits: the test's process, a subreaper, adopts the child.

    Returns True in the child, after the adoption.
    """
    if intermediate := os.fork():
        if os.waitpid(intermediate, 0)[1]:
            sys.exit("cannot fork")
        return False
    exited = linux.pidfd_open(os.getpid())
    if os.fork():
        os._exit(0)
    select.select([exited], [], [])
    os.close(exited)
    return True


def enter(request, fds):
    """Gives a forked process the streams, directory, environment and title of a new interpreter."""
    _prctl(1, int(signal.SIGTERM), 0, 0, 0)  # PR_SET_PDEATHSIG
    for number, fd in enumerate(fds):
        os.dup2(fd, number)
        os.close(fd)
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["env"])
    if os.environ.get("PYTHONFAULTHANDLER"):
        faulthandler.enable()
    sys.orig_argv = [sys.executable, *request["words"]]
    setproctitle.setproctitle(os.fsencode(" ".join(sys.orig_argv)).decode(errors="replace"))


def execute(first, *rest):
    """Runs the program that ``python FIRST REST`` names, as a new module ``__main__``."""
    if first == "-m":
        sys.argv = list(rest)
        sys.path.insert(0, os.getcwd())
        runpy.run_module(rest[0], run_name="__main__", alter_sys=True)
        return
    module = sys.modules["__main__"] = types.ModuleType("__main__")
    if first == "-c":
        sys.argv = [first, *rest[1:]]
        sys.path.insert(0, "")
        code = compile(rest[0], "<string>", "exec")
    else:
        sys.argv = [first, *rest]
        sys.path.insert(0, os.path.dirname(os.path.realpath(first)))
        module.__file__ = os.path.abspath(first)
        with open(first, "rb") as script:
            code = compile(script.read(), module.__file__, "exec")
    exec(code, vars(module))


def exit_early(codes):
    """Exits at once with the program's status, if that is known; it runs as the last exit handler.

    That skips the destruction of the modules, which would copy every page that is shared with the server.
    """
    if codes:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(codes[0])


def main():
    del sys.path[0]  # this directory
    codes = []
    atexit.register(exit_early, codes)  # first, so that it runs last
    with socket.socket(fileno=int(sys.argv[1])) as line:
        gc.disable()
        for name in (*PRELOADED, *sys.argv[2:]):
            importlib.import_module(name)
        importlib.metadata.version("chronosd")  # as the supervisor does; the first call imports `email`
        gc.freeze()  # a collection in a child would write to every object, and so copy its page
        gc.enable()
        setproctitle.getproctitle()  # locates the title, which is impossible once the environment has changed
        request, fds = serve(line)
        line.send(b"%d" % os.getpid())
    enter(request, fds)
    try:
        execute(*request["words"])
        codes.append(0)
    except SystemExit as ended:
        if isinstance(ended.code, int):
            codes.append(ended.code)
        raise


if __name__ == "__main__":
    main()
