"""Only the listed source files look inside Python, and the list only shrinks."""

import json
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.support.daemons.daemon import ROOT
from tests.support.waiting import LONG_S

LINT = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["ruff"]["lint"]
EXEMPT = {
    "chronosd/contrib/celery/internals.py",
    "chronosd/contrib/django/decorators.py",
    "chronosd/contrib/pytest_plugin.py",
    "chronosd/functions/decorator.py",
    "chronosd/functions/function.py",
    "chronosd/handlers/durable/branches.py",
    "chronosd/handlers/durable/clean_up.py",
    "chronosd/handlers/durable/step_calls.py",
    "chronosd/handlers/durable/steps.py",
    "chronosd/handlers/durable/suspension.py",
    "chronosd/handlers/durable/unawaited.py",
    "chronosd/handlers/frames.py",
    "chronosd/handlers/kept_source.py",
    "chronosd/handlers/kind.py",
    "chronosd/handlers/lazy_source.py",
    "chronosd/handlers/signature.py",
    "chronosd/import_hooks.py",
    "chronosd/linux.py",
    "chronosd/log/claims.py",
    "chronosd/snapshot.py",
    "chronosd/supervisor/processes/fork.py",
    "chronosd/testing/__init__.py",
    "chronosd/worker/auto/proc.py",
    "chronosd/worker/execution/stacks.py",
    "chronosd/worker/process/exit_hooks.py",
    "chronosd/worker/process/preload.py",
    "chronosd/worker/profile/wall_clock.py",
}
"""Remove a file here and in pyproject.toml together. Never add one: use a rule or a public interface."""


def findings(*words, source=None):
    """Runs ruff, and returns its reports of banned names."""
    command = [sys.executable, "-m", "ruff", "check", "--no-cache", "--exit-zero"]
    output = subprocess.check_output(
        [*command, "--output-format=json", *words], cwd=ROOT, input=source, text=True, timeout=LONG_S
    )
    return [finding for finding in json.loads(output) if finding["code"] == "TID251"]


def test_no_file_has_been_added_to_the_list():
    assert LINT["extend-per-file-ignores"].keys() == EXEMPT


@pytest.mark.integration
def test_exactly_the_listed_files_use_banned_names_even_without_noqa():
    banned = LINT["flake8-tidy-imports"]["banned-api"]
    table = ", ".join(f'"{name}".msg = ""' for name in banned)
    rule = ["--select=TID251", f"--config=lint.flake8-tidy-imports.banned-api = {{{table}}}"]
    found = findings(
        "--isolated", "--ignore-noqa", "--target-version=py314", *rule, "chronosd", "handlers_example"
    )
    assert {Path(finding["filename"]).relative_to(ROOT).as_posix() for finding in found} == EXEMPT


@pytest.mark.integration
def test_a_new_source_file_cannot_use_a_banned_name():
    banned = [
        "import ast",
        "import dis",
        "from ctypes import c_long",
        "gc.get_objects()",
        "gc.get_referents()",
        "gc.get_referrers()",
        "inspect.currentframe()",
        "inspect.getsource(gc)",
        "inspect.getsourcelines(gc)",
        "inspect.stack()",
        "sys._current_frames()",
        "sys._getframe()",
        "sys.meta_path.clear()",
        "from sys import _getframe",
    ]
    lines = ["import gc, inspect, sys", "gc.collect(), inspect.signature(print), sys.path", *banned]
    found = findings("--stdin-filename=chronosd/new.py", source="\n".join(lines))
    assert [lines[finding["location"]["row"] - 1] for finding in found] == banned
