"""The short lines of the log on a terminal, and the choice between them and the long form."""

import os
import pty
import re
import select
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

import chronosd
from chronosd.log import terminal as logterminal
from chronosd.log.sink import Sink

TASK = {"task_id": "42", "kind": "mail", "queue": "default", "attempt": 2, "took_ms": 12.0}


@pytest.fixture(autouse=True)
def no_colors(monkeypatch):
    monkeypatch.setenv("NO_COLOR", "1")


def text(level, event, logger="chronosd.worker", task=None, **fields):
    line = {"level": level, "event": event, "logger": logger, **fields}
    return logterminal.render(line, task).partition(" ")[2]


def test_a_failure_names_outcome_retry_and_error_above_its_traceback():
    line = text("warning", "task failed, will retry", **TASK, delay_s=90.0, error="E: no", stack="a\nb")
    assert line == "warning: mail failed in 12ms (attempt 2), will retry in 1m 30s: E: no id=42\n  a\n  b"
    assert text("error", "task archived", **TASK).startswith(
        "error: mail failed in 12ms (attempt 2), archived"
    )


def test_only_named_routine_events_are_left_out():
    assert text("info", "worker ready", worker=0) == ""
    assert text("warning", "worker ready", worker=0) == "warning: worker ready worker=0"
    assert text("info", "queues paused", queues=["a", "b"]) == "queues paused queues=a,b"
    assert text("info", "worker ready", logger="shop", pid=7) == "shop: worker ready pid=7"


def test_an_event_with_unexpected_fields_is_printed_as_it_is():
    assert text("error", "worker died", worker=0, exit_code=1) == "error: worker died worker=0 exit_code=1"


def test_an_error_of_several_lines_is_printed_below_its_event():
    line = text("error", "template could not load", pid=7, error="no module\n  Traceback")
    assert line == "error: template could not load pid=7\n  no module\n    Traceback"


@pytest.mark.parametrize(("signal", "is_shown"), [(9, False), (11, True)])
def test_a_replaced_worker_is_mentioned_if_it_crashes(signal, is_shown):
    facts = {"worker": 0, "pid": 7, "cause": "why", "uptime_s": 1.0, "max_rss_mb": 50.0, "tasks": {}}
    line = text("info", "worker ended", **facts, exit_code=None, signal=signal)
    assert line == ("worker 0 (pid 7, 50 MiB) ended: why" if is_shown else "")


def test_every_event_that_it_names_is_logged_somewhere():
    """A renamed event would silently lose its sentence."""
    files = [
        file for file in Path(chronosd.__file__).parent.rglob("*.py") if not file.match("log/terminal.py")
    ]
    source = "".join(file.read_text() for file in files)
    assert [
        event
        for event in (*logterminal._SENTENCES, *logterminal._ROUTINE, logterminal._REDUNDANT)
        if f'"{event}"' not in source
    ] == []


def on_a_terminal(level, format, code, **env):
    ours, theirs = pty.openpty()
    program = f"import logging; from chronosd import log; log.configure({level!r}, {format!r})\n{code}"
    environment = os.environ | {"NO_COLOR": "1"} | env
    with subprocess.Popen([sys.executable, "-c", program], stderr=theirs, env=environment):
        os.close(theirs)
        output = b""
        with open(ours, "rb", buffering=0) as terminal, suppress(OSError):  # the other end is closed
            while data := terminal.read(65_536):
                output += data
    return output.decode()


@pytest.mark.integration
@pytest.mark.parametrize(
    ("level", "format", "shows_all"),
    [("info", "auto", False), ("debug", "auto", True), ("info", "console", True), ("info", "json", True)],
)
def test_debug_and_explicit_formats_show_everything_and_none_obeys_escapes(level, format, shows_all):
    code = r"""
ours, evil = log.get_logger("chronosd.worker"), "\x1b[2J\x07"
ours.info("worker ready")
ours.error("task archived", task_id=evil, kind=evil, error=evil, stack=evil)
logging.warning("redis://:secret@host " + evil, extra={evil: [evil]})
"""
    output = on_a_terminal(level, format, code)
    assert ("worker ready" in output) == shows_all
    assert "archived" in output
    assert "@host" in output
    assert not re.search("\x1b\\[2J|\x07|secret", output)


@pytest.mark.integration
def test_under_the_watcher_a_text_longer_than_the_terminals_buffer_arrives_whole():
    code = r"logging.error('\n'.join(f'line {n}' for n in range(4000)))"
    output = on_a_terminal("info", "auto", code, **{logterminal.EDIT_VARIABLE: os.devnull})
    assert re.findall(r"line (\d+)", output) == [str(n) for n in range(4000)]


def test_a_slow_terminal_gets_one_second_of_waiting_per_interval(monkeypatch):
    """The supervisor must not wait a little for each of many lines: its leases would expire."""
    ours, theirs = pty.openpty()
    waits_ms = []

    class Poller:
        def __init__(self):
            self._poller = select.poll()
            self.register = self._poller.register

        def poll(self, timeout_ms):
            waits_ms.append(timeout_ms)
            return self._poller.poll(timeout_ms)

    monkeypatch.setattr("chronosd.log.sink._poll", Poller)
    sink = Sink(theirs, wait_every_s=3600)
    try:
        while sink.write(b"x" * 1000):  # until the terminal is full
            pass
        assert max(waits_ms) > 0
        waits_ms.clear()
        while not sink.write(b"there is room again"):
            if select.select([ours], [], [], 0.1)[0]:
                os.read(ours, 65_536)
        sink.write(b"a further line")
        assert set(waits_ms) == {0}
    finally:
        sink.close()
        os.close(ours)
        os.close(theirs)
