"""The kind of a function in a script is the one that a worker finds when it imports the script."""

import subprocess
import sys

import pytest

from tests.support.waiting import LONG_S

pytestmark = pytest.mark.integration

SCRIPT = """
from chronosd import handler

@handler
def add(a: int, b: int) -> int:
    return a + b

print(add.declaration.kind.name, flush=True)
"""
SPAWN = """
import multiprocessing
if __name__ == "__main__":
    multiprocessing.get_context("spawn").Process().start()
"""


@pytest.fixture
def python(tmp_path):
    for name in ("app.py", "pkg/app.py", "pkg/__main__.py", "folder/__main__.py", "project/app.py"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(SCRIPT)
    for name in ("pkg/__init__.py", "project/__init__.py", "project/chronos.yaml"):
        (tmp_path / name).touch()
    (tmp_path / "spawn.py").write_text(SCRIPT + SPAWN)

    def run(*words):
        command = [sys.executable, *words]
        return subprocess.run(
            command, cwd=tmp_path, input=SCRIPT, capture_output=True, text=True, timeout=LONG_S
        )

    return run


@pytest.mark.parametrize(
    ("words", "kinds"),
    [
        (["app.py"], ["app.add"]),
        (["-c", "import app"], ["app.add"]),
        (["-m", "cProfile", "-o", "profile", "app.py"], ["app.add"]),
        (["-m", "pkg.app"], ["pkg.app.add"]),
        (["pkg/app.py"], ["pkg.app.add"]),
        (["-m", "pkg"], ["pkg.__main__.add"]),
        (["project/app.py"], ["app.add"]),
        (["spawn.py"], ["spawn.add", "spawn.add"]),
    ],
)
def test_a_script_has_the_kinds_of_its_module(python, words, kinds):
    ended = python(*words)
    assert ended.stdout.split() == kinds, ended.stderr


@pytest.mark.parametrize(
    "words", [["-c", SCRIPT], ["-"], ["-i"], ["folder"]], ids=["-c", "-", "-i", "folder"]
)
def test_code_without_a_module_is_asked_for_a_kind(python, words):
    remedy = (
        'add: a function outside a module (REPL, notebook, python -c) needs a name for its kind: @handler("'
    )
    assert remedy in python(*words).stderr
