"""Helpers for the tests of reloading, with dummy workers and with real daemons."""

import contextlib
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil

from chronosd import Client
from tests.support.daemons.daemon import Daemon
from tests.support.processes import children_of, wait_gone
from tests.support.waiting import wait_until

VERSIONED = """
    from tests.support.apps.ledger import Ledger
    ledger = Ledger.of_environment()

    async def version(task):
        ledger.write("start", task.id, task.attempt, "{version}")
        ledger.write("end", task.id, task.attempt)
"""
KIND = {"v": "handlers:version"}
QUIET = {"level": "info", "format": "json"}
"""Settings for ``log`` that omit the debug lines about each task, of which there are thousands."""


def write_version(daemon: Daemon, version: object) -> None:
    """Writes a new handler for the kind ``v``, which notes ``version`` in its ledger entries."""
    daemon.write_handlers(VERSIONED.format(version=version))


def last_reload(daemon: Daemon) -> dict[str, Any]:
    """Returns the result of the last reload, from the daemon's status."""
    found: dict[str, Any] = daemon.ask("status")["reload"]["last"]
    return found


def kill_children(daemon: Daemon, title: str = "") -> None:
    """Kills all children of the supervisor, or waits for those with this title and kills them."""
    pids = (
        [child.pid for child in wait_until(lambda: daemon.children(title))]
        if title
        else children_of(daemon.pid)
    )
    for pid in pids:
        with contextlib.suppress(psutil.NoSuchProcess):
            psutil.Process(pid).kill()
    wait_gone(pids)


def pairs(daemon: Daemon) -> list[str]:
    """Returns the daemon's READY, RELOADING and STOPPING notifications to systemd, in order."""
    words = ("READY=1", "RELOADING=1", "STOPPING=1")
    return [line for said in daemon.read_notifications() for line in said.split("\n") if line in words]


class Load:
    """A context manager that enqueues tasks of kind ``v`` at a steady rate, from its own thread."""

    def __init__(self, client: Client, per_s: float, max_retry: int = 0) -> None:
        self._options = {"max_retry": max_retry}
        self.ids: list[str] = []
        self._client = client
        self._per_s = per_s
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._produce)

    def _produce(self) -> None:
        began_at = time.monotonic()
        while not self._is_over.is_set():
            wanted = int((time.monotonic() - began_at) * self._per_s) - len(self.ids)
            if wanted > 0:
                found = self._client.enqueue_many([("v", {}, self._options)] * min(wanted, 500))
                self.ids.extend(info.id for info in found)
            time.sleep(0.01)

    def wait_more(self, count: int) -> None:
        """Waits until ``count`` further tasks have been enqueued."""
        seen = len(self.ids)
        wait_until(lambda: len(self.ids) >= seen + count, what=f"{count} more tasks")

    def __enter__(self) -> Load:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._is_over.set()
        self._thread.join()


@contextlib.contextmanager
def watched(daemon: Daemon) -> Iterator[list[int]]:
    """Polls the number of ready workers during the block, and yields the growing list of readings."""
    ready: list[int] = []
    is_over = threading.Event()

    def watch() -> None:
        while not is_over.is_set():
            ready.append(daemon.ask("status")["ready"])
            time.sleep(0.01)

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield ready
    finally:
        is_over.set()
        thread.join()


def dummy(directory: Path, redis_url: str, namespace: str, plan: str = "ok", **config: Any) -> Daemon:
    """Returns an unstarted daemon with dummy workers; :func:`plan` changes what later workers do."""
    return Daemon(
        directory,
        redis_url=redis_url,
        namespace=namespace,
        config=config,
        env={"DUMMY": plan},
        program=("tests.support.daemons.dummy",),
    )


def plan(daemon: Daemon, words: str) -> None:
    """Sets the behaviour of the dummy workers that are forked from now on: see ``dummy.py``."""
    (daemon.directory / "dummy").write_text(words)
