"""``systemctl reload`` of a Celery application with a link to its release."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.waiting import LONG_S, wait_until

pytestmark = [pytest.mark.systemd, pytest.mark.slow]

TASK_S = 25
"""Longer than the unit's watchdog, and than the time that the drop-in gives to a reload."""

APPLICATION = """
import os, time
import library
from celery import Celery, signals
from tests.support.apps.ledger import Ledger

app = Celery("shop")
app.conf.broker_transport = "chronosd.contrib.celery:Transport"
ledger = Ledger.of_environment()

def note(what):
    ledger.write(what, "-", note=f"{RELEASE}/{library.VERSION}")

signals.worker_ready.connect(lambda **_: note("ready"), weak=False)
signals.worker_shutdown.connect(lambda **_: note("shutdown"), weak=False)

@app.task
def hold():
    note("start")
    while not os.path.exists("/etc/chronosd/go"):
        time.sleep(0.05)
    note("end")
"""


def install(folder, version):
    (folder / f"libraries/library-{version}.dist-info").mkdir(parents=True)
    (folder / "libraries/library.py").write_text(f"VERSION = {version}")


def deploy(folder, release, more=""):
    (folder / f"shop/{release}").mkdir(parents=True)
    (folder / f"shop/{release}/shop.py").write_text(f"{APPLICATION}\nRELEASE = {release!r}\n{more}")
    (folder / "shop/current").unlink(missing_ok=True)
    (folder / "shop/current").symlink_to(release)


@pytest.mark.parametrize("pool", ["prefork", "solo"])
def test_a_reload_outlasts_a_long_task_and_an_outage_and_survives_broken_releases(
    service, client, proxy, pool
):
    one = service()
    folder = one.config_path.parent

    def events():
        return [f"{entry.what} {entry.note}" for entry in one.ledger.entries()]

    def start_task():
        count = one.ledger.starts().total()
        client.enqueue("shop.hold", {}, queue="celery")
        wait_until(lambda: one.ledger.starts().total() > count)

    install(folder, 1)
    deploy(folder, "a")
    one.write_config(
        celery="shop:app",
        pythonpath=["shop/current", "/opt/chronosd-source"],
        queues=["celery"],
        handlers={},
        workers=1,
        concurrency=1,
        worker_pool=pool,
    )
    one.drop_in("library", "Environment=PYTHONPATH=/etc/chronosd/libraries")
    one.start()
    one.drop_in("impatient", "TimeoutStartSec=20")
    pid = one.main_pid
    start_task()

    deploy(folder, "b", "import missing")
    assert one.systemctl("reload", check=False).returncode != 0

    deploy(folder, "c")
    with ThreadPoolExecutor() as threads:
        reloaded = threads.submit(one.systemctl, "reload", timeout_s=TASK_S + LONG_S)
        wait_until(lambda: "(shop.hold)" in one.show("StatusText")[0])
        install(folder, 2)
        time.sleep(TASK_S)
        proxy.mode = "refuse"
        wait_until(lambda: "redis unavailable" in one.show("StatusText")[0])
        (folder / "go").touch()
        wait_until(lambda: "shutdown a/1" in events())
        proxy.mode = "pass"
        reloaded.result()
    assert events() == ["ready a/1", "start a/1", "end a/1", "shutdown a/1", "ready c/2"]

    deploy(folder, "d", "signals.worker_init.connect(lambda **_: os._exit(3), weak=False)")
    assert one.systemctl("reload", check=False).returncode != 0
    start_task()
    assert events()[5:8] == ["shutdown c/2", "ready c/2", "start c/2"]
    assert (one.main_pid, one.show("ActiveState")) == (pid, ("active",))
