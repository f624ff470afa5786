"""Writes a Django project beside a daemon's chronos.yaml, and runs code in it as a web process would."""

import json
import subprocess
import textwrap
from pathlib import Path
from typing import Any

from tests.support.daemons import fork_server
from tests.support.daemons.daemon import Daemon
from tests.support.waiting import LONG_S

DJANGO_MODULES = (
    "django.core.management",
    "django.db.backends.sqlite3.base",
    "django.db.migrations",
    "django.urls",
)
"""The modules that the fork server preloads. None of them reads Django's settings."""

SETTINGS = """
from pathlib import Path

import django

BASE_DIR = Path(__file__).parent.parent
SECRET_KEY = "only for tests"
INSTALLED_APPS = ["shop", "chronosd.contrib.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / "db"}}
DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE", "timeout": 60}
EMAIL_BACKEND = "django.core.mail.backends.locmem.EmailBackend"
USE_TZ = True
TASKS = {
    "default": {
        "BACKEND": "chronosd.contrib.django.TaskBackend",
        "QUEUES": ["default", "emails"],
        "OPTIONS": {"config": "chronos.yaml"},
    }
}
"""

IN_MEMORY = 'DATABASES["default"]["NAME"] = ":memory:"\n'
"""Settings that put the database in memory, so that no version of Django causes a SQLite warning."""


def write_project(folder: Path, files: dict[str, str], settings: str = "") -> None:
    """Writes ``mysite/settings.py``, and an app ``shop`` with these files."""
    for package, of_package in (("mysite", {"settings.py": SETTINGS + settings}), ("shop", files)):
        (folder / package).mkdir()
        (folder / package / "__init__.py").touch()
        for name, text in of_package.items():
            (folder / package / name).write_text(textwrap.dedent(text))


def run_in_project(daemon: Daemon, code: str) -> Any:
    """Runs code in a process with Django set up, and returns the value of its ``found``, via JSON."""
    before, after = "import django, json\ndjango.setup()\n", "\nprint(json.dumps(found, default=str))"
    ended = manage(daemon, "-c", f"{before}{textwrap.dedent(code)}{after}")
    assert ended.returncode == 0, ended.stderr
    return json.loads(ended.stdout.splitlines()[-1])


def manage(daemon: Daemon, *words: str) -> subprocess.CompletedProcess[str]:
    """Runs Python with these arguments in the project's folder, with the project's Django settings."""
    env = {**daemon.environment, "DJANGO_SETTINGS_MODULE": "mysite.settings"}
    return fork_server.run(*words, cwd=daemon.directory, env=env, timeout_s=LONG_S, preload=DJANGO_MODULES)
