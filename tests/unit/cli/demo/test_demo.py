"""The demo's summary reads well, and the files of ``demo --console`` do not grow without limit."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from chronosd.cli.demo import console_workload
from chronosd.cli.demo.plan import Batch, KilledWorker, Ledger
from chronosd.cli.demo.run import _outcome
from chronosd.cli.demo.view import BatchOutcomes, summary

UNTIL_EMPTY = "import os, sys, time\nwhile os.path.getsize(sys.argv[1]): time.sleep(0.01)"


@pytest.mark.integration
def test_a_file_over_the_limit_is_emptied_while_the_daemon_runs(tmp_path: Path) -> None:
    large, small = tmp_path / "large", tmp_path / "small"
    large.write_bytes(bytes(console_workload.MAX_FILE_BYTES + 1))
    small.write_bytes(b"kept")
    with subprocess.Popen([sys.executable, "-c", UNTIL_EMPTY, large]) as daemon:
        console_workload.wait(daemon, [tmp_path / "missing", small, large])
    assert (large.read_bytes(), small.read_bytes()) == (b"", b"kept")


def test_the_summary_has_singulars_and_whole_errors(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    ledger, error = Ledger(tmp_path / "ledger"), "a long error " * 10 + "and its end"
    ledger.failures["a"], ledger.ended["a"] = 1, 2
    batch = BatchOutcomes("fail", "archived", 2, 1, archived=1, discarded=0, lost=0, retried=1, error=error)
    summary([batch], ledger, KilledWorker(7, 0, ("a",)), 1.0)
    text = capsys.readouterr().out
    assert re.findall(r"\b1 (attempts?|tasks?)\b", text) == ["attempt", "task", "task", "task"]
    assert error in text


def test_a_task_to_be_discarded_is_lost_if_it_never_started(tmp_path: Path) -> None:
    (tmp_path / "ledger").write_text("start 7 1 100 ran\nfail 7 1 200 ran\n")
    ledger = Ledger(tmp_path / "ledger")
    ledger.read()
    batch = Batch("fail", "flaky:fetch", 1.0, "discarded", lambda _: {}, ids=["ran", "missing"])
    outcomes = _outcome(batch, ledger, {})
    assert (outcomes.discarded, outcomes.lost) == (1, 1)
