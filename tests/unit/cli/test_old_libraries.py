"""An application with an old Django, Celery, Sentry or SQLAlchemy gets one error that names the remedy."""

import subprocess
import sys

import pytest

from tests.support.waiting import LONG_S

pytestmark = pytest.mark.integration

HANDLER = "from chronosd import handler\n@handler\ndef greet(): ...\n"
OLD = {
    "django": '__version__ = "5.2.9"',
    "celery": '__version__ = "5.6.3"\napp = None',
    "sentry_sdk": 'VERSION = "2.48.0"',
    "sqlalchemy": '__version__ = "1.4.54"',
}
"""Modules with nothing but an old version, so that any other use of them fails."""
ERRORS = {
    "django": "chronosd requires Django 6.0 or later, found 5.2.9; run: pip install 'Django>=6.0'",
    "celery": "chronosd requires celery 5.7 or later, found 5.6.3; run: pip install 'celery>=5.7'",
    "sentry_sdk": "requires sentry-sdk 3.0 or later, found 2.48.0; run: pip install 'sentry-sdk>=3.0'",
    "sqlalchemy": "requires SQLAlchemy 2.0 or later, found 1.4.54; run: pip install 'SQLAlchemy>=2.0'",
}


def run(directory, library, config, *words):
    (directory / f"{library}.py").write_text(OLD[library])
    (directory / "tasks.py").write_text(f"import {library}\n{HANDLER}")
    (directory / "chronos.yaml").write_text(f"redis: embedded://\nqueues: [default]\n{config}\n")
    command = [sys.executable, *words]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=LONG_S, check=False)


@pytest.mark.parametrize(
    ("library", "config"),
    [
        ("django", "django: mysite.settings"),
        ("django", "handlers: [tasks]"),
        ("celery", "celery: celery:app"),
        ("sentry_sdk", "handlers: [tasks]"),
        ("sqlalchemy", "handlers: [tasks]"),
    ],
)
def test_check_refuses_an_old_library_with_one_error(tmp_path, library, config):
    done = run(tmp_path, library, config, "-m", "chronosd", "check")
    (line,) = done.stderr.splitlines()
    assert line.endswith(ERRORS[library])
    assert done.returncode == 78


def test_an_application_may_keep_an_old_celery_whose_tasks_the_daemon_does_not_run(tmp_path):
    done = run(tmp_path, "celery", "handlers: [tasks]", "-m", "chronosd", "check")
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("library", ["django", "celery"])
def test_a_producer_gets_the_same_error(tmp_path, library):
    done = run(tmp_path, library, "", "-c", f"import chronosd.contrib.{library}")
    assert done.stderr.endswith(f"ImportError: {ERRORS[library]}\n")
