"""The manual's steps for an existing application, followed by a Django project with Celery and beat.

The commands come from the pages, and the unit and the drop-in from a built wheel. Only pip (see
`Machine.make_environment`) and the terminal are replaced, and the application's old units merely sleep.
"""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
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
CELERY_TASK_ROUTES = {"shop.tasks.report": {"queue": "reports"}}
""",
    "tasks.py": """
import os
import time
from pathlib import Path

from celery import shared_task
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage

RELEASE = "old"

@shared_task
def report():
    print(f"report begun by the {RELEASE} code")
    while not os.path.exists("report-may-end"):
        time.sleep(0.05)
    print(f"report ended by the {RELEASE} code")

@shared_task
def save_invoice():
    text = Path("letterhead").read_text() + Path("/tmp/upload").read_text()
    default_storage.save("invoices/2027/1.txt", ContentFile(text))
    print(f"invoice saved by the {RELEASE} code")
""",
}

SECRET_KEY = "django-insecure-a(b$c&d)e#f"
"""systemd reads it without quotes; a shell does not."""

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
    """Types commands into the guide's second terminal. Files replace ``--pty``, which needs D-Bus."""
    (host.root / "run/typed").write_text(f"set -e\n{script}\n")
    files = "-p StandardInput=file:/run/typed -p StandardOutput=truncate:/run/shown -p StandardError=journal"
    terminal = blocks("celery", "sh", MOVE)[1].replace("--pty", f"-p Type=oneshot {files}")
    ended = host.run("sh", "-c", terminal, check=False)
    shown = (host.root / "run/shown").read_text()
    assert ended.returncode == 0, shown + as_root(host, "journalctl -t bash -o cat")
    return shown


def deploy_application(host: Machine, url: str, namespace: str) -> None:
    """What the host has before the move."""
    as_root(host, "mkdir -p /srv/shop/shop /srv/shop/media /etc/shop; printf '12 EUR' > /tmp/upload")
    for name, source in PROJECT.items():
        (host.root / "srv/shop/shop" / name).write_text(source)
    (host.root / "srv/shop/letterhead").write_text("Shop: ")
    (host.root / "etc/shop/environment").write_text(
        f"SECRET_KEY={SECRET_KEY}\nDJANGO_SETTINGS_MODULE=shop.settings\n"
        f"CELERY_BROKER_URL={url}\nCHRONOSD_NAMESPACE={namespace}\n"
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


def journal(host: Machine, unit: str = "chronosd") -> str:
    return as_root(host, f"journalctl -u '{unit}' -o cat")


def for_one_daemon(script: str) -> str:
    """The guide's commands, changed as it says for a single daemon."""
    return re.sub(r"'chronosd@\*'|chronosd@default chronosd@reports", "chronosd", script)


@pytest.fixture
def prepared(host, proxy, namespace, tmp_path) -> Machine:
    """The host after the guide's steps 1, 2 and 4."""
    _pip, _terminal, init, _install, check, *_ = blocks("celery", "sh", MOVE)
    (setting,) = blocks("celery", "python", MOVE)
    deploy_application(host, proxy.url, namespace)
    host.make_environment(Path("/srv/shop/venv"), build_wheel(tmp_path))
    assert setting.splitlines()[-1] in as_shop(host, init)
    (host.root / "srv/shop/shop/settings.py").write_text(PROJECT["settings.py"] + setting)
    as_shop(host, check)
    return host


@pytest.mark.slow
def test_during_a_long_report_the_other_pool_gets_the_new_code_and_runs_tasks(prepared):
    host = prepared
    _pip, _terminal, _init, install, _check, switch, _inspect, retire, look = blocks("celery", "sh", MOVE)
    (deploy,) = blocks("celery", "sh", "Deploy a change")
    tasks = host.root / "srv/shop/shop/tasks.py"
    assert as_shop(host, "printenv SECRET_KEY") == f"{SECRET_KEY}\n"
    as_root(host, install + switch + retire)
    as_shop(host, "python -c 'from shop.tasks import report; report.delay(); report.delay()'")
    wait_until(lambda: "report begun by the old code" in journal(host, "chronosd@reports"))
    statuses = (as_shop(host, f"chronosd status --json --pool {pool}") for pool in ("default", "reports"))
    assert len({json.loads(status)["http"] for status in statuses} - {None}) == 2

    tasks.write_text("import missing")
    assert host.run("sh", "-ec", deploy, check=False).returncode != 0
    wait_until(lambda: "No module named 'missing'" in journal(host, "chronosd@*"))

    tasks.write_text(PROJECT["tasks.py"].replace('"old"', '"new"'))
    with ThreadPoolExecutor() as threads:
        deployed = threads.submit(as_root, host, deploy)
        try:
            wait_until(lambda: "invoice saved by the new code" in journal(host, "chronosd@default"))
            wait_until(lambda: "this task of kind 'shop.tasks.report'" in journal(host, "chronosd@reports"))
            assert "shop.tasks.report" in as_shop(host, "chronosd status --pool reports")
            assert not deployed.done()
        finally:
            (host.root / "srv/shop/report-may-end").touch()
        deployed.result()
    wait_until(lambda: "report ended by the new code" in journal(host, "chronosd@reports"))
    reports = re.findall(r"report (\w+) by the (\w+) code", journal(host, "chronosd@*"))
    assert reports == [("begun", "old"), ("ended", "old"), ("begun", "new"), ("ended", "new")]
    status_and_history, _, _ = look.partition("chronosd doctor")  # on a busy machine, doctor finds fault
    assert "shop.tasks.save_invoice" in as_shop(host, status_and_history)

    go_back, stop = blocks("celery", "sh", "The way back")
    (host.root / "srv/shop/shop/settings.py").write_text(PROJECT["settings.py"])
    as_shop(host, "sed -i '/^beat:/d' chronos.yaml")
    as_root(host, go_back + stop)
    assert as_root(host, "systemctl list-units --no-legend 'chronosd@*'") == ""


@pytest.mark.slow
def test_with_one_daemon_a_periodic_task_saves_a_file_that_another_user_reads(prepared):
    host = prepared
    *_, switch, _inspect, retire, _look = map(for_one_daemon, blocks("celery", "sh", MOVE))
    (deploy,) = map(for_one_daemon, blocks("celery", "sh", "Deploy a change"))
    _pip, install, upgrade = blocks("systemd", "sh", SECTION)
    as_root(host, install + switch + retire)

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


@pytest.mark.parametrize(
    ("service", "install"),
    [("chronosd", blocks("systemd", "sh", SECTION)[1]), ("chronosd@mail", blocks("celery", "sh", MOVE)[3])],
    ids=["one daemon", "a daemon per pool"],
)
def test_the_drop_in_leaves_nothing_of_the_sandbox(host, service, install):
    unit = (SHIPPED / "chronosd.service").read_text()
    sandbox = unit.partition("# What handlers may do.")[2].partition("[Install]")[0]
    keys = {"UMask", *re.findall(r"(?m)^(\w+)=", sandbox)}
    assert {"PrivateTmp", "SystemCallFilter"} < keys
    (host.root / "etc/systemd/system/celery.service").write_text(OLD_UNIT)
    host.make_environment(Path("/srv/shop/venv"))
    as_root(host, install)

    old, new = (
        sorted(as_root(host, f"systemctl show {name} --all -p {','.join(keys)}").splitlines())
        for name in ("celery", service)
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
