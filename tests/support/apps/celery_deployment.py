"""Runs one Celery program, unchanged, on a daemon or on ``celery worker``, behind one interface.

A test asserts the same effects on both. Where they differ, it calls `differs`, which fails unless the manual
lists that difference.
"""

import signal
import subprocess
import sys
import textwrap
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

import psutil

from tests.support.apps.celery_project import CeleryProject
from tests.support.paths import CHECKOUT
from tests.support.processes import children_of, wait_gone
from tests.support.waiting import wait_until

GREEN = {"worker_pool": "gevent"}
"""The key of chronos.yaml for Celery's ``-P gevent``."""

_PRELUDE = """\
import json, os, signal, sys, time
from pathlib import Path

from celery import Celery, signals

from tests.support.apps.ledger import Ledger

app = Celery("shop")
app.conf.update(json.loads(Path("celery.json").read_text()))
ledger = Ledger.of_environment()

def note(what, task_id="-", text=""):
    ledger.write(what, task_id, note=text)

def notes(what, task_id="-"):
    return [entry.note for entry in ledger.entries(what) if entry.id == task_id]

def wait_for_file(name):
    while not os.path.exists(name):
        time.sleep(0.01)
"""

# Runs Celery's command, and creates a file once the worker is ready. A receiver of worker_ready would not do,
# since the program's own receivers must have returned; nor would the log, which the program may silence.
_CELERY_COMMAND = """\
import pathlib, sys
from celery import maybe_patch_concurrency
maybe_patch_concurrency()  # as the command does before its imports
from celery.__main__ import main
from celery.apps.worker import Worker

def on_consumer_ready(self, consumer, original=Worker.on_consumer_ready):
    original(self, consumer)
    pathlib.Path("celery.ready").touch()

Worker.on_consumer_ready = on_consumer_ready
sys.argv[0] = "celery"
main()
"""


def known_differences() -> set[str]:
    """Returns the names in the first column of the manual's tables of known differences from Celery."""
    pages = [CHECKOUT / "chronosd/docs" / name for name in ("celery.md", "celery-reference.md")]
    tables = [
        text.split("\n\n")[0] for page in pages for text in page.read_text().split("| known difference |")[1:]
    ]
    return {row.split("|")[1].strip() for table in tables for row in table.splitlines()[2:]}


class Deployment(CeleryProject):
    """A Celery program that is run by a daemon or by ``celery worker``, depending on the subclass.

    Args:
        program: the source of the module ``shop``. A prelude defines ``app``, ``note`` and ``wait_for_file``.
        workers: the number of processes.
        threads: if not 0, one process runs that many tasks at once. Unless chronos.yaml has the key
            ``worker_pool``, the application's setting chooses the pool of threads.
        flags: further options of ``celery worker``.
        options: those of `CeleryProject`. Only the daemon reads the keys of chronos.yaml.
    """

    is_celery: bool

    def __init__(
        self,
        directory: Path,
        program: str,
        *,
        workers: int = 1,
        threads: int = 0,
        flags: Sequence[str] = (),
        **options: Any,
    ) -> None:
        keys = {"queues": ["celery"], "workers": workers, "concurrency": threads or None}
        keys["compress_messages"] = True  # as `init` writes it; `CeleryProject` does not compress
        if threads and "worker_pool" not in options:
            options["settings"] = {"worker_pool": "threads"} | options.get("settings", {})
        super().__init__(directory, **keys | options)
        pool = options.get("worker_pool") or "prefork"  # with prefork, Celery follows the setting
        self._flags = ["-P", pool, "-c", str(threads or workers), *flags]
        self.write_program(program)

    def write_program(self, program: str) -> None:
        (self.directory / "shop.py").write_text(_PRELUDE + textwrap.dedent(program))
        # Python reuses cached bytecode if the new program has the same size and mtime in seconds
        for cached in self.directory.glob("__pycache__/shop.*"):
            cached.unlink(missing_ok=True)

    def differs(self, difference: str, *, celery: Any, chronosd: Any) -> Any:
        """Returns the value to expect, ``celery`` or ``chronosd``, depending on what runs the program.

        Fails unless the manual's tables have a row named ``difference``.
        """
        assert difference in known_differences(), f"the manual has no row {difference!r}"
        return celery if self.is_celery else chronosd


class OnChronosd(Deployment):
    is_celery = False

    def redeploy(self) -> None:
        """Reloads the daemon, so that it runs the program's current code."""
        ended = self.run_command("reload", "--wait")
        assert ended.returncode == 0, ended.stderr + self.log_tail()


class OnCelery(Deployment):
    is_celery = True

    def write_settings(self, **settings: Any) -> None:
        own = {
            "broker_url": self.redis_url.replace("unix://", "redis+socket://"),
            "broker_transport": None,
            "broker_transport_options": {"global_keyprefix": f"{self.namespace}:broker:"},
        }
        super().write_settings(**own | settings)

    def start(self, *, wait: bool = True, **_: Any) -> Self:
        ready = self.directory / "celery.ready"
        ready.unlink(missing_ok=True)
        words = ["-A", "shop", "worker", "-l", "info", "--without-mingle", "--without-gossip", *self._flags]
        with self.log_path.open("ab") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-B", "-c", _CELERY_COMMAND, *words],
                cwd=self.directory,
                env=self.new_celery_environment(),
                stdout=log,
                stderr=log,
            )
        if wait:
            wait_until(lambda: ready.exists() or self.returncode is not None, what="Celery's worker")
            assert self.returncode is None, self.log_tail()
        return self

    def redeploy(self) -> None:
        self.stop()
        self.start()

    def worker_pids(self) -> list[int]:
        return list(children_of(self.pid))

    def close(self) -> None:
        """Kills Celery's worker and its descendants, which do not always die with their parent."""
        if self._process is not None and self.returncode is None:
            self.send(signal.SIGSTOP)  # or it would replace them
            processes = psutil.Process(self.pid).children(recursive=True)
            for process in (*processes, self._process):
                with suppress(psutil.Error):
                    process.kill()
            self.wait()
            wait_gone([process.pid for process in processes])
        super().close()
