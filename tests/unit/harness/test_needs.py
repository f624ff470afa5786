"""Tests whose needs are missing are left out of a developer's run, which says so, and fail the gate's."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.daemons.daemon import ROOT
from tests.support.waiting import LONG_S

pytestmark = pytest.mark.integration

FILE = "tests/unit/web/test_monitoring_files.py"
TWO_TESTS = (FILE, "-k", "every_expression")  # one of them needs promtool


def run_without_programs(directory: Path, *words: str) -> subprocess.CompletedProcess[str]:
    """Runs pytest where PATH has nothing, so that neither git nor promtool is found."""
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "--basetemp", str(directory / "tmp")]
    environ = os.environ | {"PATH": str(directory)}
    return subprocess.run(
        [*command, *words], cwd=ROOT, env=environ, capture_output=True, text=True, timeout=LONG_S, check=False
    )


@pytest.mark.parametrize("processes", ["0", "2"])
@pytest.mark.slow
def test_what_needs_a_missing_program_is_left_out_and_the_last_line_says_so(
    tmp_path: Path, processes: str
) -> None:
    """Such tests passed without having looked at anything, or failed a developer's first run."""
    done = run_without_programs(tmp_path, "-n", processes, *TWO_TESTS)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "skipped" not in done.stdout
    assert done.stdout.splitlines()[-1] == "not run: 1 test that needs promtool; .ci/run full runs all"


def test_the_gate_leaves_nothing_out(tmp_path: Path) -> None:
    done = run_without_programs(tmp_path, "-n", "0", "--leave-nothing-out", *TWO_TESTS)
    assert done.returncode == 1, done.stdout + done.stderr
    assert "No such file or directory: 'promtool'" in done.stdout
    assert "1 failed" in done.stdout.splitlines()[-1]
