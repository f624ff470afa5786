"""The sink never waits for its reader, and never fails."""

import fcntl
import json
import os
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from chronosd.log.sink import Sink
from tests.support.waiting import PROMPT_S


@pytest.fixture(params=[False, True], ids=["releases the GIL", "keeps the GIL"])
def make_sink(request):
    return partial(Sink, keeps_gil=request.param)


@pytest.fixture
def pipe() -> Iterator[tuple[int, int]]:
    """A pipe of one page, so that it is full soon."""
    read_end, write_end = os.pipe()
    fcntl.fcntl(write_end, 1031, 4096)  # F_SETPIPE_SZ, which some builds of Python lack
    yield read_end, write_end
    for end in (read_end, write_end):
        try:
            os.close(end)
        except OSError:
            pass  # the test has closed it


def test_a_reader_that_has_stopped_blocks_nobody_and_is_told_what_it_missed(
    make_sink, pipe: tuple[int, int]
) -> None:
    """A stuck log reader stopped whole daemons: the pipe filled up and the next write slept for ever."""
    read_end, write_end = pipe
    sink = make_sink(write_end)
    began = time.monotonic()
    while sink.write(b"x" * 1023):  # four fill the page
        assert time.monotonic() - began < PROMPT_S
    for _ in range(10):
        assert not sink.write(b"lost")
    assert sink.dropped == 11
    assert len(os.read(read_end, 65536)) % 1024 == 0  # whole lines only
    assert sink.write(b"after")
    notice, after = os.read(read_end, 65536).splitlines()
    assert json.loads(notice) == {"event": "log lines dropped", "count": 11}
    assert after == b"after"
    sink.close()


def test_the_flags_of_the_shared_descriptor_are_left_alone(make_sink, pipe: tuple[int, int]) -> None:
    """O_NONBLOCK belongs to the open file: set on stderr it breaks whoever else writes there."""
    _, write_end = pipe
    before = fcntl.fcntl(write_end, fcntl.F_GETFL)
    sink = make_sink(write_end)
    sink.write(b"x")
    assert fcntl.fcntl(write_end, fcntl.F_GETFL) == before
    sink.close()


def test_a_reader_that_has_gone_is_no_error(make_sink, pipe: tuple[int, int]) -> None:
    read_end, write_end = pipe
    sink = make_sink(write_end)
    os.close(read_end)
    assert not sink.write(b"x")
    assert sink.dropped == 1
    sink.close()


def test_a_closed_descriptor_is_no_error(make_sink) -> None:
    read_end, write_end = os.pipe()
    os.close(read_end)
    os.close(write_end)
    sink = make_sink(write_end)
    assert not sink.write(b"x")
    sink.close()


def test_a_full_disk_is_no_error(make_sink) -> None:
    fd = os.open("/dev/full", os.O_WRONLY)
    sink = make_sink(fd)
    assert not sink.write(b"x")
    sink.close()
    os.close(fd)


def test_a_line_that_a_socket_took_in_part_is_finished_before_the_next(make_sink) -> None:
    ours, theirs = socket.socketpair()
    ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4608)
    sink = make_sink(ours.fileno())
    written = [number for number in range(200) if sink.write(b"%04d" % number + b"x" * 3000)]
    assert sink.dropped
    received = b""
    theirs.settimeout(0.2)
    try:
        while data := theirs.recv(65536):
            received += data
            written += [900] if sink.write(b"0900") else []
            if received.endswith(b"0900\n"):
                break
    except TimeoutError:
        pass
    whole = [line for line in received.splitlines(keepends=True) if line.endswith(b"\n")]
    assert all(
        line[:4].isdigit() and line[4:].strip(b"x\n") == b"" for line in whole if not line.startswith(b"{")
    )
    assert {int(line[:4]) for line in whole if not line.startswith(b"{")} <= set(written)
    assert ours.getblocking()
    sink.close()
    ours.close()
    theirs.close()


def test_a_file_opened_for_appending_stays_so(make_sink, tmp_path: Path) -> None:
    path = tmp_path / "log"
    fds = [os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND) for _ in range(2)]
    sinks = [make_sink(fd) for fd in fds]
    for number in range(100):
        sinks[number % 2].write(b"line %d" % number)
    assert len(path.read_bytes().splitlines()) == 100
    for fd in fds:
        os.close(fd)


def test_a_sink_that_keeps_the_gil_does_not_follow_a_redirection(pipe, tmp_path: Path) -> None:
    """Libraries capture stderr in a pipe, whose reading thread would never run again once it is full."""
    with open(tmp_path / "log", "wb") as file:
        sink = Sink(file.fileno(), keeps_gil=True)
        os.dup2(pipe[1], file.fileno())
        sink.write(b"line")
        sink.close()
    assert (tmp_path / "log").read_bytes() == b"line\n"


def test_threads_that_meet_at_the_sink_write_all_their_lines(make_sink, tmp_path: Path) -> None:
    def notice(count):
        others.extend(pool.submit(sink.write, b"thread %d" % number) for number in range(4))
        time.sleep(0.05)  # the others give up pausing, and wait for the lock
        return b"notice"

    with (tmp_path / "log").open("wb") as file, ThreadPoolExecutor(4) as pool:
        sink, others = make_sink(file.fileno(), notice), []
        sink.dropped = 1
        assert sink.write(b"first")
        assert [other.result() for other in others] == [True] * 4
        sink.close()
    lines = (tmp_path / "log").read_bytes().splitlines()
    assert (lines[:2], sorted(lines[2:])) == ([b"notice", b"first"], [b"thread %d" % n for n in range(4)])
