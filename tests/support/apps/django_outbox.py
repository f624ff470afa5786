"""A Django project with two databases and their outboxes."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.apps.django_project import DJANGO_MODULES
from tests.support.daemons import fork_server
from tests.support.daemons.daemon import ROOT
from tests.support.waiting import LONG_S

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
    """Returns a function that runs Python in a Django project, and returns its stdout and stderr."""
    (tmp_path / "settings.py").write_text(SETTINGS)

    def run(*words: str) -> str:
        env = {"DJANGO_SETTINGS_MODULE": "settings", "PYTHONPATH": str(ROOT)}
        done = fork_server.run(*words, cwd=tmp_path, env=env, timeout_s=LONG_S, preload=DJANGO_MODULES)
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr

    return run
