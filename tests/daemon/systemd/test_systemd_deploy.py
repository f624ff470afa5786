"""Deployments under load: a new library, broken code, dead workers, and the repair."""

import os
import shutil
import signal
import time
from contextlib import suppress

import pytest

from tests.support.daemons.environments import LIBRARY_VERSION, SITE_PACKAGES, install_library
from tests.support.daemons.reloading import KIND, Load
from tests.support.waiting import wait_until

pytestmark = pytest.mark.systemd
HANDLERS = f"""
import asyncio
from tests.support.apps.jobs import ledger
{LIBRARY_VERSION}
library_version()

async def version(task):
    ledger.write("start", task.id, task.attempt, "CODE " + library_version())
    await asyncio.sleep(0.05)
    ledger.write("end", task.id, task.attempt)
"""


@pytest.fixture
def site(machine):
    packages = machine.root / "opt/chronosd" / SITE_PACKAGES
    install_library(packages, 1)
    yield packages
    for folder in packages.glob("*yaml*"):
        shutil.rmtree(folder)


@pytest.mark.slow
@pytest.mark.parametrize("preload", [False, True])
def test_a_deployment_is_whole_or_has_no_effect_and_loses_no_task(site, service, client, preload):
    one = service()
    one.write_config(handlers=KIND, preload=preload)
    one.write_handlers(HANDLERS.replace("CODE", "first"))
    one.start()

    def versions(without=frozenset()):
        """What runs from now on, once two workers have started tasks."""
        since_ns = time.monotonic_ns()

        def started():
            return [entry for entry in one.ledger.entries("start") if entry.at_ns > since_ns]

        wait_until(lambda: len({entry.pid for entry in started()} - without) >= 2, what="two busy workers")
        return {entry.note for entry in started()}

    with Load(client, 50, max_retry=5) as load:
        assert versions() == {"first 1/1"}

        install_library(site, 2)
        one.write_handlers(HANDLERS.replace("CODE", "second"))
        one.systemctl("reload")
        assert versions() == {"second 2/2"}

        one.write_handlers("import not_deployed\n")
        assert one.systemctl("reload", check=False).returncode != 0
        for pid in one.processes() - {one.main_pid}:  # the template too
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        assert versions(without={entry.pid for entry in one.ledger.entries()}) == {"second 2/2"}

        one.write_handlers(HANDLERS.replace("CODE", "third"))
        one.systemctl("reload")
        assert versions() == {"third 2/2"}
    wait_until(lambda: one.ledger.ends().keys() == set(load.ids), what="the end of every task")
    one.wait_show(ActiveState="active", NRestarts="0", StatusText="2 of 2 workers running")
