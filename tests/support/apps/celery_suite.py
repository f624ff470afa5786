"""Runs Celery's integration tests of tasks, canvas and inspect, from the sources in ``$CELERY_SOURCES``.

They mostly wait, so they run in several parts at once, each with its own server and worker. No test is rerun,
because no plugin of pytest is loaded unless it is named here.

As a program, it runs all of them on one worker, and prints those that do not pass::

    python -m tests.support.apps.celery_suite chronosd
    python -m tests.support.apps.celery_suite celery
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Collection
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import yaml

from chronosd.broker.embedded.server import EmbeddedServer
from tests.support.daemons.daemon import ROOT
from tests.support.servers.ports import free_ports
from tests.support.servers.replication import server_options
from tests.support.waiting import LONG_S, wait_until

PARTS = 7
TEST_LIMIT_S = 300
"""The time limit of one test, which most of Celery's tests also set themselves."""
SESSION_LIMIT_S = 600
"""After this time, a part of the suite begins no further test, and fails."""
RUN_LIMIT_S = SESSION_LIMIT_S + TEST_LIMIT_S + LONG_S
FILES = ("t/integration/test_tasks.py", "t/integration/test_canvas.py", "t/integration/test_inspect.py")

_APP = "tests.support.apps.celery_suite_app:app"
_COMMANDS = {
    "chronosd": ("chronosd", "run"),
    "celery": ("celery", "-A", _APP, "worker", "--concurrency=1", "--loglevel=info"),
}
_PLUGINS = ("pytest_timeout", "celery.contrib.pytest", "tests.support.apps.celery_suite_plugin")
_BROKER_VARIABLES = ("TEST_BROKER", "CELERY_BROKER_URL", "CELERY_BROKER_READ_URL", "CELERY_BROKER_WRITE_URL")
_BACKEND_VARIABLES = ("TEST_BACKEND", "CELERY_RESULT_BACKEND")


class Results(NamedTuple):
    outcomes: dict[str, str]
    """Each test's outcome, such as "passed" or "skipped", keyed by ``class::method``."""
    failures: str
    """pytest's output for the parts that have failed."""


def run_suite(directory: Path, worker: str, left_out: Collection[str] = ()) -> Results:
    """Runs Celery's tests against ``worker``, which is "chronosd" or "celery".

    The worker runs one task at a time, like the one in Celery's own fixture.
    """
    with ExitStack() as stack:
        parts = [_Part(directory / str(index), port, stack) for index, port in enumerate(free_ports(PARTS))]
        for part in parts:
            part.start_worker(worker)
        runs = {part: part.start_tests(index, left_out) for index, part in enumerate(parts)}
        deadline = time.monotonic() + RUN_LIMIT_S
        failed = [part for part, run in runs.items() if run.wait(deadline - time.monotonic()) != 0]
    outcomes = {name: outcome for part in parts for name, outcome in part.outcomes().items()}
    return Results(outcomes, "\n".join(part.read("tests.log") for part in failed))


class _Part:
    """One of the suite's parallel parts: a copy of Celery's tests, with its own Redis and worker."""

    def __init__(self, directory: Path, port: int, stack: ExitStack) -> None:
        self._directory, self._stack = directory, stack
        sources = Path(os.environ["CELERY_SOURCES"])
        shutil.copytree(sources / "t", directory / "t", ignore=shutil.ignore_patterns("unit", "smoke"))
        shutil.copy(sources / "pyproject.toml", directory)  # pytest's settings
        stack.enter_context(EmbeddedServer(directory / "server", extra_args=server_options(port)))
        self._url = f"redis://127.0.0.1:{port}/0"
        foreign = ("CELERY_", "CHRONOSD_", "DJANGO_", "PYTEST_", "NOTIFY_SOCKET", "NO_WORKER")
        self._env = {name: value for name, value in os.environ.items() if not name.startswith(foreign)}
        self._env |= dict.fromkeys((*_BROKER_VARIABLES, *_BACKEND_VARIABLES), self._url)
        self._env |= {
            "REDIS_HOST": "127.0.0.1",
            "REDIS_PORT": str(port),
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "PYTHONPATH": os.pathsep.join([str(directory), str(ROOT)]),
            "RUNTIME_DIRECTORY": str(directory / "run"),
            "TMPDIR": str(directory),
        }

    def start_worker(self, worker: str) -> None:
        settings = {}
        if worker == "chronosd":
            settings["broker_transport"] = "chronosd.contrib.celery:Transport"
            config = {"redis": self._url, "queues": ["celery"], "celery": _APP, "workers": 1}
            config["compress_messages"] = True
            (self._directory / "chronos.yaml").write_text(yaml.safe_dump(config))
        (self._directory / "integration-tests-config.json").write_text(json.dumps(settings))
        self._worker = self._start(_COMMANDS[worker], "worker.log")

    def start_tests(self, index: int, left_out: Collection[str]) -> subprocess.Popen[bytes]:
        wait_until(self._is_worker_ready)
        part = {"index": index, "count": PARTS, "left_out": list(left_out)}
        (self._directory / "part.json").write_text(json.dumps(part))
        plugins = [word for plugin in _PLUGINS for word in ("-p", plugin)]
        limits = (f"--timeout={TEST_LIMIT_S}", f"--session-timeout={SESSION_LIMIT_S}")
        return self._start(("pytest", *plugins, *limits, "-q", "--tb=short", *FILES), "tests.log")

    def outcomes(self) -> dict[str, str]:
        assert (self._directory / "outcomes.json").exists(), self.read("tests.log")
        return dict(json.loads(self.read("outcomes.json")))

    def read(self, name: str) -> str:
        return (self._directory / name).read_text(errors="replace")

    def _is_worker_ready(self) -> bool:
        assert self._worker.poll() is None, self.read("worker.log")
        return " ready" in self.read("worker.log")

    def _start(self, words: tuple[str, ...], log_name: str) -> subprocess.Popen[bytes]:
        with (self._directory / log_name).open("wb") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", *words], cwd=self._directory, env=self._env, stdout=log, stderr=log
            )
        self._stack.callback(_end, process)
        return process


def _end(process: subprocess.Popen[bytes]) -> None:
    process.terminate()  # Celery's children would survive a kill
    try:
        process.wait(LONG_S)
    finally:
        process.kill()


def main(worker: str) -> None:
    with tempfile.TemporaryDirectory() as directory:
        results = run_suite(Path(directory), worker)
    print(results.failures, file=sys.stderr)
    for name, outcome in sorted(results.outcomes.items()):
        if outcome != "passed":
            print(outcome, name)
    print(dict(Counter(results.outcomes.values())))


if __name__ == "__main__":
    main(*sys.argv[1:])
