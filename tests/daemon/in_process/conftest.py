"""Workers in the test's process, and programs that have one."""

import os
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from chronosd import Worker, log
from tests.support.daemons.daemon import ROOT
from tests.support.waiting import LONG_S

MakeWorker = Callable[..., Worker]
StartProgram = Callable[..., "subprocess.Popen[str]"]


@pytest.fixture
def in_process(redis_url: str, namespace: str, monkeypatch: pytest.MonkeyPatch) -> MakeWorker:
    """Makes workers for the server and namespace of ``client``: ``with in_process(add): ...``."""
    monkeypatch.setattr(log, "_is_configured", False)  # by an earlier test in this process

    def make(*functions: Any, **keys: Any) -> Worker:
        return Worker(functions, **{"redis": redis_url, "namespace": namespace, **keys})

    return make


@pytest.fixture
def program(tmp_path: Path, redis_url: str, namespace: str) -> Iterator[StartProgram]:
    """Starts source code in a new interpreter. It finds the server and the namespace in ``KEYS``."""
    started: list[subprocess.Popen[str]] = []

    def start(source: str, *words: str, env: dict[str, str] | None = None, cwd: Path = tmp_path):
        script = cwd / f"program{len(started)}.py"
        script.write_text(
            f"KEYS = dict(redis={redis_url!r}, namespace={namespace!r})\n" + textwrap.dedent(source)
        )
        process = subprocess.Popen(
            [sys.executable, "-W", "error", str(script), *words],
            env={**os.environ, "PYTHONPATH": str(ROOT), **(env or {})},
            cwd=cwd,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        started.append(process)
        return process

    yield start
    for process in started:
        with process:
            process.kill()


def output_of(process: subprocess.Popen[str]) -> str:
    """Waits for a program, which must succeed without a warning or an exception."""
    output, errors = process.communicate(timeout=LONG_S)
    assert process.returncode == 0, errors
    assert "Warning" not in errors, errors
    assert "Traceback" not in errors, errors
    return output.strip()
