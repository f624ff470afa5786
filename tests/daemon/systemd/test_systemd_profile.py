"""`profile` and `stacks` work in the unit's sandbox, for the service's own user."""

import json
from itertools import count

import pytest

from tests.support.waiting import wait_until

pytestmark = pytest.mark.systemd

SOURCE = """
import ctypes, time
KEPT = []

def leak(task):
    while True:
        KEPT.append(bytes(50_000))
        time.sleep(0.05)

def hold_gil(task):
    ctypes.PyDLL(None).sleep(600)
"""


@pytest.mark.slow(in_gate=True)
def test_an_ordinary_user_finds_the_line_that_waits_leaks_or_holds_the_gil(service, client):
    one = service()
    one.write_handlers(SOURCE)
    handlers = {kind: f"handlers:{kind}" for kind in ("leak", "hold_gil")}
    one.write_config(workers=1, handlers=handlers, shutdown_timeout="1s", kill_grace="1s")
    one.start()

    def run(*words):
        as_user = ("setpriv", "--reuid=chronosd", "--regid=chronosd", "--clear-groups")
        command = ("/opt/chronosd/bin/chronosd", *words, "-c", "/etc/chronosd/chronos.yaml")
        return one.machine.run(*as_user, *command, check=False).stdout

    def states(*words):
        lines = json.loads(run("profile", "--json", "--seconds=2", *words) or "{}").get("lines", ())
        return [(line["source"], state) for line in lines for state in line["states"]]

    client.enqueue("leak")
    wait_until(lambda: ("time.sleep(0.05)", "waiting") in states())
    lengths = count(2, 4)  # on a crowded host, a short profile has too few snapshots
    leak = "KEPT.append(bytes(50_000))", "growing"
    wait_until(lambda: leak in states("--memory", f"--seconds={next(lengths)}"))
    task = client.enqueue("hold_gil")
    wait_until(lambda: "PyDLL(None).sleep(600)" in run("stacks", task.id))
