"""The manual's steps for an existing application, followed by a Django project with Celery and beat.

The commands come from the pages, and the unit and the drop-in from a built wheel. Only pip is replaced (see
`Machine.make_environment`), and the application's old units merely sleep.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.daemons.daemon import ROOT
from tests.support.daemons.systemd import SHIPPED, Machine, without_pip
from tests.support.manual.documents import DOCUMENTS, blocks
from tests.support.processes import OF_THE_SESSION
from tests.support.waiting import LONG_S, wait_until

pytestmark = pytest.mark.systemd

SECTION = "An existing application"
MOVE = "Run a Celery application unchanged"
OLD_UNITS = ("shop", "celery", "celery-reports", "celerybeat")

PROJECT = {
    "__init__.py": "from shop.celery import app\n",
    "celery.py": """
from celery import Celery

app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
""",
    "settings.py": """
import os
from pathlib import Path

BASE_DIR = Path(__file__).parent.parent
if (BASE_DIR / "database-is-down").exists():
    raise ConnectionError("the database is not up yet")
INSTALLED_APPS = ["shop"]
MEDIA_ROOT = BASE_DIR / "media"
CELERY_BROKER_URL = os.environ["CELERY_BROKER_URL"]
CELERY_BROKER_TRANSPORT_OPTIONS = {"global_keyprefix": "shop"}  # `init` then writes a namespace
CELERY_BEAT_SCHEDULE = {"invoice": {"task": "shop.tasks.save_invoice", "schedule": 0.5}}
""",
    "tasks.py": """
from pathlib import Path

from celery import shared_task
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage

@shared_task
def save_invoice():
    text = Path("letterhead").read_text() + Path("/tmp/upload").read_text()
    default_storage.save("invoices/2027/1.txt", ContentFile(text))
    print("invoice saved")
""",
}

OLD_UNIT = """\
[Service]
User=shop
ExecStart=sleep infinity
[Install]
WantedBy=multi-user.target
"""


@pytest.fixture
def host(tmp_path) -> Iterator[Machine]:
    """A host without chronosd."""
    with Machine(tmp_path / "systemd", is_installed=False) as one:
        OF_THE_SESSION.add(one.pid)
        one.run("useradd", "--system", "shop")
        yield one
        OF_THE_SESSION.discard(one.pid)


def as_root(host: Machine, script: str) -> str:
    return host.run("sh", "-ec", f"cd /; {script}").stdout


def as_shop(host: Machine, script: str) -> str:
    """Runs commands as one runs manage.py."""
    prepare = blocks("celery", "sh", MOVE)[1].splitlines()[-1]
    return host.run("sudo", "-u", "shop", "sh", "-ec", f"{prepare}; {script}").stdout


def deploy_application(host: Machine, url: str, namespace: str) -> None:
    """What the host has before the move."""
    as_root(host, "mkdir -p /srv/shop/shop /srv/shop/media /etc/shop; printf '12 EUR' > /tmp/upload")
    for name, source in PROJECT.items():
        (host.root / "srv/shop/shop" / name).write_text(source)
    (host.root / "srv/shop/letterhead").write_text("Shop: ")
    (host.root / "etc/shop/environment").write_text(
        f"DJANGO_SETTINGS_MODULE=shop.settings\nCELERY_BROKER_URL={url}\nCHRONOSD_NAMESPACE={namespace}\n"
    )
    for unit in OLD_UNITS:
        (host.root / f"etc/systemd/system/{unit}.service").write_text(OLD_UNIT)
    as_root(host, f"chown -R shop: /srv/shop; systemctl enable --now {' '.join(OLD_UNITS)}")


def build_wheel(directory: Path) -> Path:
    program = "import sys, hatchling.build; print(hatchling.build.build_wheel(sys.argv[1]))"
    name = subprocess.check_output(
        [sys.executable, "-c", program, directory], cwd=ROOT, text=True, timeout=LONG_S
    )
    return directory / name.strip()


def journal(host: Machine) -> str:
    return as_root(host, "journalctl -u chronosd -o cat")


@pytest.mark.slow
def test_a_periodic_task_saves_a_file_that_another_user_reads(host, proxy, namespace, tmp_path):
    _pip, _shell, init, install, check, switch, _inspect, retire, _look = blocks("celery", "sh", MOVE)
    (setting,) = blocks("celery", "python", MOVE)
    (deploy,) = blocks("celery", "sh", "Deploy a change")
    _, upgrade = blocks("systemd", "sh", SECTION)
    deploy_application(host, proxy.url, namespace)
    host.make_environment(Path("/srv/shop/venv"), build_wheel(tmp_path))

    as_root(host, install)
    assert setting.splitlines()[-1] in as_shop(host, init)
    (host.root / "srv/shop/shop/settings.py").write_text(PROJECT["settings.py"] + setting)
    as_shop(host, check)
    as_root(host, switch + retire)

    wait_until(lambda: "invoice saved" in journal(host))
    assert as_root(host, "sudo -u www-data cat /srv/shop/media/invoices/2027/1.txt") == "Shop: 12 EUR"

    # The shell has no RUNTIME_DIRECTORY, and the daemon's umask no longer protects its socket.
    as_root(host, deploy)
    status = json.loads(as_shop(host, "venv/bin/chronosd status --json"))
    assert str(status["pid"]) == as_root(host, "systemctl show chronosd -P MainPID").strip()
    assert host.run("sudo", "-u", "www-data", "ls", "/run/chronosd", check=False).returncode != 0

    units = host.root / "etc/systemd/system"
    for name in ("chronosd.service", "chronosd.service.d/application.conf"):
        (units / name).write_text((units / name).read_text() + "# edited\n")
    as_root(host, without_pip(upgrade))
    assert (units / "chronosd.service").read_text() == (SHIPPED / "chronosd.service").read_text()
    assert (units / "chronosd.service.d/application.conf").read_text().endswith("# edited\n")
    assert str(status["pid"]) != as_root(host, "systemctl show chronosd -P MainPID").strip()

    as_shop(host, "touch database-is-down")
    assert host.run("systemctl", "restart", "chronosd", check=False).returncode != 0
    as_shop(host, "rm database-is-down")
    wait_until(lambda: as_root(host, "systemctl show chronosd -P ActiveState") == "active\n")


def test_the_drop_in_leaves_nothing_of_the_sandbox(host):
    unit = (SHIPPED / "chronosd.service").read_text()
    sandbox = unit.partition("# What handlers may do.")[2].partition("[Install]")[0]
    keys = {"UMask", *re.findall(r"(?m)^(\w+)=", sandbox)}
    assert {"PrivateTmp", "SystemCallFilter"} < keys
    (host.root / "etc/systemd/system/celery.service").write_text(OLD_UNIT)
    host.make_environment(Path("/srv/shop/venv"))
    as_root(host, without_pip(blocks("systemd", "sh", SECTION)[0]))

    old, new = (
        sorted(as_root(host, f"systemctl show {name} --all -p {','.join(keys)}").splitlines())
        for name in ("celery", "chronosd")
    )
    assert len(old) == len(keys)
    assert new == old


@pytest.mark.parametrize(
    "script",
    [
        pytest.param(block, id=page)
        for page in DOCUMENTS
        for block in blocks(page, "sh")
        if re.search(r"chronosd files .*(\||>|&&)", block)
    ],
)
def test_after_a_failed_pip_no_command_of_the_manual_writes_a_file(host, script):
    """systemd takes an empty unit for a masked one. A pasted script goes on after an error."""
    listing = "find /etc/systemd/system /etc/sysusers.d -type f || true"
    before = as_root(host, listing)
    ended = host.run("sh", "-c", f"cd $(mktemp -d); {without_pip(script)}", check=False)
    assert "chronosd: not found" in ended.stderr
    assert as_root(host, listing) == before
