"""Names of files are bytes, which need not be valid UTF-8: the daemon runs from such a directory too."""

import os
from pathlib import Path

from chronosd import Inspector
from chronosd.supervisor.processes.worker import EXIT_BAD_CONFIG
from tests.support.daemons.daemon import Daemon
from tests.support.waiting import LONG_S, wait_until

NAME = os.fsdecode(b"caf\xe9")


def test_a_daemon_runs_from_a_directory_whose_name_is_not_valid_utf_8(
    tmp_path: Path, redis_url: str, namespace: str
) -> None:
    """It fired no schedule and wrote nothing for consoles; with a web process it ended after a second."""
    config = {
        "http": {"listen": "127.0.0.1:0", "console": True},
        "schedules": {"often": {"kind": "count", "every": "1s"}},
    }
    with Daemon(tmp_path / NAME, redis_url=redis_url, namespace=namespace, config=config) as one:
        one.start()
        with Inspector(redis_url, namespace=namespace, timeout=LONG_S) as inspector:
            (found,) = wait_until(
                lambda: [daemon for daemon in inspector.daemons() if daemon.state],
                what="the daemon says what it does",
            )
        assert found.config == f"{tmp_path}/caf\\udce9/chronos.yaml"
        wait_until(lambda: one.log_records("schedule fired"), what="a task of the schedule")
        assert one.log_records("maintenance loop failed") == []
        assert one.log_records("web process is down") == []
        assert one.stop() == 0


def test_a_worker_that_cannot_load_says_why_from_such_a_directory(
    tmp_path: Path, redis_url: str, namespace: str
) -> None:
    """The path of the configuration is a part of the reason, which could not be sent: the log said only that
    the worker had exited, and the exit code was that of a module that is missing."""
    config = {"handlers": {"k": "tests.no_such_module:f"}}
    with Daemon(tmp_path / NAME, redis_url=redis_url, namespace=namespace, config=config) as one:
        one.start(wait=False)
        (record,) = wait_until(lambda: one.log_records("worker could not load"), what="the reason")
        assert "no_such_module" in record["error"]
        assert one.wait(LONG_S) == EXIT_BAD_CONFIG
