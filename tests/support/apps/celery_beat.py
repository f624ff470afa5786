"""Daemons with ``beat``, and an application that reveals every repeated or lost occurrence.

Entry number n of the beat schedule is due once, `STEP_S` * n after the test's start, and then not for a day.
A short interval would hide a repeat, because the entry would be due again anyway when the next leader starts.
"""

import os
import signal
import time
from collections import Counter
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from tests.support.apps.celery_deployment import OnChronosd
from tests.support.processes import wait_gone
from tests.support.waiting import wait_until

STEP_S = 0.5

PROGRAM = f"""
from datetime import UTC, datetime

DAY = 86400

@app.task(ignore_result=True)
def tick(number):
    note("tick", str(number))

def last_runs():
    return {{n: datetime.fromtimestamp(app.conf.began_at + n * {STEP_S} - DAY, UTC) for n in range(800)}}
"""

IN_SETTINGS = """
app.conf.beat_schedule = {
    str(n): {"task": "shop.tick", "schedule": DAY, "args": [n], "last_run_at": at}
    for n, at in last_runs().items()
}
"""


def beat_of(daemon: OnChronosd) -> dict[str, Any]:
    return daemon.ask("status")["beat"]


class Hosts(ExitStack):
    """Several daemons of one application, each with ``beat``. The constructor does not start them."""

    def __init__(self, folder: Path, count: int, more: str, settings: Any = None, **options: Any) -> None:
        super().__init__()
        self._began_at = time.time()
        options |= {"beat": True, "settings": {"began_at": self._began_at, **(settings or {})}}
        self.daemons = [
            self.enter_context(OnChronosd(folder / f"h{n}", PROGRAM + more, **options)) for n in range(count)
        ]
        self.may_lose = 0

    def start(self) -> None:
        for daemon in self.daemons:
            daemon.start()
        self.check()

    def leader(self) -> OnChronosd:
        running = [daemon for daemon in self.daemons if daemon.returncode is None]
        return wait_until(
            lambda: [daemon for daemon in running if beat_of(daemon)["is_leader"]], what="a leader"
        )[0]

    def runs(self) -> Counter[int]:
        return Counter(int(entry.id) for daemon in self.daemons for entry in daemon.ledger.entries("tick"))

    def check(self) -> None:
        """Waits until the occurrences due so far and a later one have run, and asserts that none ran twice.

        Up to ``may_lose`` occurrences may be missing.
        """
        due = range(int((time.time() - self._began_at) / STEP_S) + 2)
        wait_until(lambda: max(self.runs(), default=0) >= len(due), what="a new occurrence")
        wait_until(lambda: len(due - self.runs().keys()) <= self.may_lose, what="the overdue occurrences")
        assert [number for number, count in self.runs().items() if count > 1] == []

    def reload_leader(self) -> None:
        leader = self.leader()
        pid = beat_of(leader)["pid"]
        leader.redeploy()
        wait_gone([pid])
        self.check()

    def kill_leader(self) -> None:
        leader = self.leader()
        leader.ask("quiet")  # so that no task is lost with its worker
        wait_until(
            lambda: all(w["state"] == "quiet" and not w["tasks"] for w in leader.ask("status")["workers"])
        )
        leader.kill()
        self.may_lose += 1
        self.check()
        leader.start()

    def freeze_leader(self) -> None:
        pid = beat_of(self.leader())["pid"]
        os.kill(pid, signal.SIGSTOP)
        self.may_lose += 1
        self.check()
        self.thaw(pid)

    def thaw(self, pid: int) -> None:
        with suppress(ProcessLookupError):  # its supervisor has killed it
            os.kill(pid, signal.SIGCONT)
        wait_gone([pid])
        self.check()
