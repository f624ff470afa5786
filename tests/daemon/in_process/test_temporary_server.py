"""The server of ``Worker(redis="embedded://")``: its start, and the tasks that end with it."""

import pytest

from chronosd import BrokerUnavailable, handler
from tests.daemon.in_process.conftest import MakeWorker, StartProgram
from tests.support.servers.plain_client import connect
from tests.support.waiting import LONG_S, promptly


@handler("temporary:seven", retention="1h")
def seven() -> int:
    return 7


def test_a_script_is_warned_of_the_unfinished_tasks_that_are_deleted(program: StartProgram) -> None:
    source = """
        from chronosd import Worker, handler

        noop = handler("noop", retention="1h")(lambda: None)
        for count in (0, 3):
            with Worker([noop], redis="embedded://") as worker:
                noop.enqueue()
                worker.wait_idle(180)
                for _ in range(count):
                    noop.using(delay="1h").enqueue()
                    noop.using(queue="unserved").enqueue()
    """
    errors = program(source).communicate(timeout=LONG_S)[1]
    assert errors.count("unfinished tasks") == 1, errors
    assert "count=6 remedy='call worker.wait_idle()" in errors


def test_it_starts_with_a_locale_that_is_not_installed(in_process: MakeWorker, monkeypatch) -> None:
    monkeypatch.setenv("LC_ALL", "xx_XX.UTF-8")
    with in_process(seven, redis="embedded://"):
        assert seven.enqueue().result(timeout=LONG_S) == 7


@pytest.mark.parametrize("url", ["embedded://", "embedded://?fsync=everysec"])
def test_it_never_flushes(in_process: MakeWorker, url: str) -> None:
    with in_process(seven, redis=url) as worker, connect(worker.client.core.settings.url) as redis:
        assert redis.config_get("appendfsync") == {"appendfsync": "no"}


def test_a_failed_start_is_reported_at_once_with_its_last_line(
    in_process: MakeWorker, monkeypatch, tmp_path
) -> None:
    binary = tmp_path / "server"
    binary.write_text('#!/bin/sh\necho "Valkey server v=8.0.0"; echo "locale $LC_ALL"; exit 1')
    binary.chmod(0o755)
    monkeypatch.setenv("CHRONOSD_SERVER", str(binary))
    worker = in_process(seven, redis="embedded://", startup_timeout=30)
    with promptly(), pytest.raises(BrokerUnavailable, match=r"exited with status 1: locale C$"), worker:
        pass
