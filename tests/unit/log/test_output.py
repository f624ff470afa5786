"""A line has a limited length, and its priority under the journal."""

import json
import logging
import os
from pathlib import Path

import pytest

from chronosd import log
from chronosd.log.sink import MAX_LINE
from tests.support.rigs.log_lines import lines


@pytest.mark.parametrize("format", ["json", "console"])
def test_no_line_is_longer_than_a_pipe_takes_in_one_piece(tmp_path: Path, target: Path, format: str) -> None:
    fd = os.open(tmp_path / "long", os.O_WRONLY | os.O_CREAT)
    log.configure("info", format, fd=fd)
    logger = log.get_logger("x")
    logger.info("e" * 100_000)
    logger.info("many", **{f"field{number}": "v" * 100 for number in range(500)})
    logger.info("nested", value={"x": ["y" * 50_000]})
    logger.info("bytes", value="é\x01" * 3000)
    logger.info("names", **{"n" * 5000: 1})
    os.close(fd)
    data = (tmp_path / "long").read_bytes()
    assert data.count(b"\n") >= 5
    assert max(len(line) + 1 for line in data.splitlines()) <= MAX_LINE
    if format == "json":
        assert [line["event"][:6] for line in lines(tmp_path / "long")] == [
            "eeeeee",
            "many",
            "nested",
            "bytes",
            "names",
        ]


def test_of_a_long_traceback_the_end_is_kept(target: Path) -> None:
    def recurse(depth: int) -> None:
        if depth == 0:
            raise ValueError("the cause " + "x" * 50)
        [recurse(depth - 1) for _ in range(1)]

    try:
        recurse(200)
    except ValueError:
        log.get_logger("x").exception("failed")
    (line,) = lines(target)
    assert "ValueError: the cause" in line["exception"]


def test_under_the_journal_each_line_carries_its_priority(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, target: Path
) -> None:
    fd = os.open(tmp_path / "journal", os.O_WRONLY | os.O_CREAT)
    status = os.fstat(fd)
    monkeypatch.setenv("JOURNAL_STREAM", f"{status.st_dev}:{status.st_ino}")
    log.configure("debug", "json", fd=fd)
    logger = logging.getLogger("x")
    for level in ("debug", "info", "warning", "error", "critical"):
        getattr(logger, level)("x" * 10_000)
    logging.getLogger("y").error("z")
    os.close(fd)
    written = (tmp_path / "journal").read_bytes().splitlines()
    assert [line[:3] for line in written] == [b"<7>", b"<6>", b"<4>", b"<3>", b"<2>", b"<3>"]
    assert all(json.loads(line[3:])["event"] for line in written)
    assert max(len(line) + 1 for line in written) <= MAX_LINE
