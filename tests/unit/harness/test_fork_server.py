"""A process from the fork server behaves like a new interpreter."""

import json
import os
import signal
import subprocess

import pytest

from tests.support.daemons import fork_server
from tests.support.daemons.daemon import ROOT

pytestmark = pytest.mark.integration

FACTS = """
import atexit, faulthandler, json, os, sys, threading, time

atexit.register(print, "exit handler", file=sys.stderr)
threading.Thread(target=lambda: (time.sleep(0.05), print("thread", file=sys.stderr))).start()
fds = [f"/proc/self/fd/{fd}" for fd in sorted(os.listdir("/proc/self/fd"))]
facts = {
    "argv": sys.argv,
    "path": sys.path,
    "cwd": os.getcwd(),
    "environ": dict(os.environ),
    "parent": os.getppid(),
    # a build of Python without getrandom keeps that device open once it has used it
    "fds": [fd for fd in fds if os.path.lexists(fd) and os.readlink(fd) != "/dev/urandom"],
    "encoding": sys.stdout.encoding,
    "has_fault_handler": faulthandler.is_enabled(),
    "stdin": sys.stdin.read(),
    "main": [__name__, __spec__ and __spec__.name, globals().get("__file__")],
    "is_main": vars(sys.modules["__main__"]) is globals(),
}
print(json.dumps([facts, "chronosd" in sys.modules]), end="")
sys.exit(7)
"""
ENV = {"PYTHONPATH": str(ROOT), "LANG": "C.UTF-8"}


@pytest.fixture(params=["module", "code", "script"])
def run(request, tmp_path, monkeypatch):
    def run(source, *, enabled=True, timeout_s=60, preload=(), **env):
        monkeypatch.setattr(fork_server, "enabled", enabled)
        (tmp_path / "program.py").write_text(source)
        program = {"module": ["-m", "program"], "code": ["-c", source], "script": ["program.py"]}
        words = (*program[request.param], os.fsdecode(b"caf\xe9"))
        return fork_server.run(
            *words, cwd=tmp_path, env=ENV | env, stdin="given", timeout_s=timeout_s, preload=preload
        )

    return run


@pytest.mark.parametrize(
    ("env", "preload"),
    [({"OTHER": "1"}, ()), ({"PYTHONIOENCODING": "ascii"}, ()), ({"PYTHONFAULTHANDLER": "1"}, ["colorsys"])],
)
def test_it_differs_from_a_new_interpreter_only_in_its_imports(run, env, preload):
    forked, fresh = run(FACTS, preload=preload, **env), run(FACTS, enabled=False, **env)
    facts, is_preloaded = json.loads(forked.stdout)
    assert is_preloaded
    assert json.loads(fresh.stdout) == [facts, False]
    assert (facts["parent"], facts["stdin"]) == (os.getpid(), "given")
    assert (
        (forked.returncode, forked.stderr)
        == (fresh.returncode, fresh.stderr)
        == (7, "thread\nexit handler\n")
    )


def test_another_python_path_gets_a_new_interpreter(run, tmp_path):
    assert json.loads(run(FACTS, PYTHONPATH=f"{tmp_path}:{ROOT}").stdout)[1] is False


@pytest.mark.parametrize(
    ("source", "code", "error"),
    [
        ("pass", 0, ""),
        ("1 / 0", 1, "ZeroDivisionError: division by zero\n"),
        ("raise SystemExit('why')", 1, "why\n"),
        ("import os; os.kill(os.getpid(), 9)", -signal.SIGKILL, ""),
    ],
)
def test_every_exit_has_its_usual_status(run, source, code, error):
    done = run(source)
    assert done.returncode == code
    assert done.stderr.endswith(error)


def test_a_process_that_exceeds_its_time_is_killed(run):
    with pytest.raises(subprocess.TimeoutExpired):  # if it lived on, the teardown would fail the test
        run("import time; time.sleep(600)", timeout_s=0.1)
