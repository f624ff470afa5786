"""Loads an application into the process of a test, or runs its own tests."""

import os
import subprocess
import sys
import textwrap

import pytest

from chronosd.handlers.kind import declarations
from tests.support.waiting import LONG_S


@pytest.fixture
def own_application(tmp_path, monkeypatch):
    """Hides the handlers of other tests, and afterwards unloads the modules imported from ``tmp_path``."""
    monkeypatch.setattr(sys, "path", list(sys.path))
    others = list(declarations)
    declarations.clear()
    yield
    declarations[:] = others
    for name, module in list(sys.modules.items()):
        if str(getattr(module, "__dict__", {}).get("__file__")).startswith(str(tmp_path)):
            del sys.modules[name]


@pytest.fixture(autouse=True)
def forget_declarations():
    """Restores the declared handlers after each test of a module that imports this fixture.

    Declarations are global to the process, and would otherwise leak into other tests.
    """
    before = list(declarations)
    yield
    declarations[:] = before


def write_files(directory, files):
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(textwrap.dedent(text))


def run_python(directory, *words):
    """Runs Python with these arguments in a directory, and returns its stdout and stderr as one text."""
    env = {key: value for key, value in os.environ.items() if not key.startswith(("CHRONOSD_", "DJANGO_"))}
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    return subprocess.run(
        [sys.executable, "-B", *words], cwd=directory, env=env, timeout=LONG_S, **output
    ).stdout


def run_pytest(directory, files):
    write_files(directory, files)
    return run_python(directory, "-m", "pytest", "-q", "-p", "no:cacheprovider")
