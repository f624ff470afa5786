import logging
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from chronosd import log
from chronosd.task import running_task


@pytest.fixture
def target(tmp_path: Path) -> Iterator[Path]:
    """A file that the logs of the test go to."""
    path = tmp_path / "log"
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    log.configure("info", "json", fd=fd)
    root = logging.getLogger()
    pytests, root.handlers = root.handlers, []
    logging.basicConfig()  # or pytest's handlers would claim every record
    root.handlers += pytests
    yield path
    running_task.set(None)
    log.configure("info", "json")
    logging.captureWarnings(False)
    os.close(fd)
