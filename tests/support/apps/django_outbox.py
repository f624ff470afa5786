"""A Django project with two databases and their outboxes."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.daemons.daemon import ROOT

SETTINGS = """
from pathlib import Path
BASE = Path(__file__).parent
DATABASES = {
    name: {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE / f"{name}.db"}
    for name in ("default", "archive")
}
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "chronosd.contrib.django"]
USE_TZ = True
SECRET_KEY = "for tests"
"""


@pytest.fixture
def python(tmp_path: Path) -> Callable[..., str]:
    """Runs Python in a project; returns what it has printed."""
    (tmp_path / "settings.py").write_text(SETTINGS)

    def run(*words: str) -> str:
        env = {"DJANGO_SETTINGS_MODULE": "settings", "PYTHONPATH": f"{tmp_path}:{ROOT}"}
        done = subprocess.run([sys.executable, *words], cwd=tmp_path, env=env, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr

    return run
