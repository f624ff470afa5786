"""A daemon, or Celery's own worker, for the application in ``celery_app.py``, and scripts that call it.

The tests' own process never imports Celery, which would keep the application in global variables.
"""

import json
import shutil
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
import yaml

from tests.support.daemons import fork_server
from tests.support.daemons.daemon import ROOT, Daemon
from tests.support.waiting import LONG_S, wait_until

TRANSPORT = "chronosd.contrib.celery:Transport"

CELERY_MODULES = ("celery.app.amqp", "celery.app.task", "celery.backends.redis", "celery.canvas")
"""The modules that the fork server preloads. None of them creates a Celery application."""

_BEFORE = f"""
import json, time
from celery import chain, chord, group
from shop import *

def until(condition):
    deadline = time.monotonic() + {LONG_S}
    while not (value := condition()):
        assert time.monotonic() < deadline, f"still waiting for {{condition}}"
        time.sleep(0.01)
    return value

def outcome(result):
    '''Waits for a result; returns its state, and its value or the name of its error.'''
    until(result.ready)
    value = result.result
    return [result.state, type(value).__name__ if isinstance(value, BaseException) else value]

def error_of(call, *args, **kwargs):
    try:
        call(*args, **kwargs)
    except Exception as error:
        return f"{{type(error).__name__}}: {{error}}"

def started(result):
    until(lambda: ledger.starts()[result.id])
    return result

found = None
"""


class CeleryProject(Daemon):
    """A daemon that runs the Celery application in ``celery_app.py``.

    Its chronos.yaml has only the keys that a reader of the manual writes, unless a test adds some.

    Args:
        backend_url: the server for Celery's results; by default the daemon's.
        settings: further settings of Celery.
        more: source code to append to the application.
        env: further environment variables of all processes.
    """

    def __init__(
        self,
        directory: Path,
        *,
        redis_url: str,
        namespace: str,
        backend_url: str = "",
        settings: dict[str, Any] | None = None,
        more: str = "",
        env: dict[str, str] | None = None,
        **keys: Any,
    ) -> None:
        super().__init__(directory, redis_url=redis_url, namespace=namespace, config=keys, env=env)
        self._temporary_directories = ExitStack()
        shutil.copy(Path(__file__).with_name("celery_app.py"), directory / "shop.py")
        (directory / "more.py").write_text(textwrap.dedent(more))
        self._backend_url = (backend_url or redis_url).replace("unix://", "redis+socket://")
        self.write_settings(**settings or {})

    def write_config(self, keys: Any) -> None:
        own = {"namespace": self.namespace, "redis": self.redis_url, "pythonpath": [".", str(ROOT)]}
        usual = {"queues": ["celery", "feeds"], "celery": "shop:app", "workers": 2, "log": {"format": "json"}}
        written = {key: value for key, value in (own | usual | keys).items() if value is not None}
        self.config_path.write_text(yaml.safe_dump(written, sort_keys=False))

    def write_settings(self, **settings: Any) -> None:
        usual = {
            "broker_url": "redis://127.0.0.1:1/0",  # never contacted
            "broker_transport": TRANSPORT,
            "result_backend": self._backend_url,
            "result_backend_transport_options": {"global_keyprefix": f"{self.namespace}:results:"},
        }
        (self.directory / "celery.json").write_text(json.dumps(usual | settings))

    def worker_pids(self) -> list[int]:
        """Returns the workers' pids. It searches all descendants, since a template may be their parent."""
        found = []
        for child in psutil.Process(self.pid).children(recursive=True):
            with suppress(psutil.Error):
                if " ".join(child.cmdline()).startswith("chronosd: worker"):
                    found.append(child.pid)
        return found

    def script(self, code: str, *, timeout_s: float = 2 * LONG_S) -> Any:
        """Runs code in a producer process, and returns the value of its variable ``found``, via JSON."""
        source = f"{_BEFORE}{textwrap.dedent(code)}\nprint(json.dumps(found))"
        ended = fork_server.run(
            "-c",
            source,
            cwd=self.directory,
            env=self.environment,
            timeout_s=timeout_s,
            preload=CELERY_MODULES,
        )
        assert ended.returncode == 0, ended.stderr + self.log_tail()
        return json.loads(ended.stdout)

    def check_warnings(self) -> list[str]:
        """Runs ``chronosd check``, which must succeed, and returns its warnings."""
        ended = self.run_command("check", "--json")
        assert ended.returncode == 0, ended.stdout + ended.stderr
        return [warning["message"] for warning in json.loads(ended.stdout)["warnings"]]

    def notes(self, what: str, task_id: str) -> list[str]:
        """Returns the notes of a task's ledger entries of the type ``what``."""
        return [entry.note for entry in self.ledger.entries(what) if entry.id == task_id]

    def new_celery_environment(self) -> dict[str, str]:
        """Returns the environment for a process of Celery, with a new ``TMPDIR`` that `close` removes.

        Celery's processes leave a temporary directory behind when they are killed.
        """
        # not the test's directory: multiprocessing ignores a TMPDIR that is too long for a socket
        temporary = tempfile.TemporaryDirectory(prefix="celery", ignore_cleanup_errors=True)
        path = self._temporary_directories.enter_context(temporary)
        return self.environment | {"C_FORCE_ROOT": "1", "TMPDIR": path}

    def close(self) -> None:
        with self._temporary_directories:
            super().close()

    @contextmanager
    def celery(self, *words: str) -> Iterator[subprocess.Popen[bytes]]:
        """Runs ``celery -A shop WORDS`` during the block, and then kills it with its descendants."""
        with (self.directory / "celery.log").open("ab") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", "celery", "-A", "shop", *words],
                cwd=self.directory,
                env=self.new_celery_environment(),
                stdout=log,
                stderr=log,
            )
        try:
            yield process
        finally:
            with suppress(psutil.Error):
                children = psutil.Process(process.pid).children(recursive=True)
                for member in (process, *children):
                    with suppress(psutil.Error):
                        member.kill()
            process.wait()

    @contextmanager
    def celery_worker(self) -> Iterator[subprocess.Popen[bytes]]:
        """Runs ``celery worker`` during the block, which begins once the worker is ready."""
        before = len(self.notes("signal", "worker_ready"))
        with self.celery("worker", "-c", "2", "--without-mingle", "--without-gossip") as process:
            wait_until(lambda: len(self.notes("signal", "worker_ready")) > before, what="Celery's worker")
            yield process
