"""The files of ``demo --console`` do not grow without limit."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from chronosd.cli.demo import ongoing

UNTIL_EMPTY = "import os, sys, time\nwhile os.path.getsize(sys.argv[1]): time.sleep(0.01)"


@pytest.mark.integration
def test_a_file_over_the_limit_is_emptied_while_the_daemon_runs(tmp_path: Path) -> None:
    large, small = tmp_path / "large", tmp_path / "small"
    large.write_bytes(bytes(ongoing.MAX_FILE_BYTES + 1))
    small.write_bytes(b"kept")
    with subprocess.Popen([sys.executable, "-c", UNTIL_EMPTY, large]) as daemon:
        ongoing.wait(daemon, [tmp_path / "missing", small, large])
    assert (large.read_bytes(), small.read_bytes()) == (b"", b"kept")
