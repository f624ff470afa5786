"""A typo that the daemon has rejected stops neither producers nor commands."""

import json

import pytest

from chronosd import Client
from tests.support.daemons.daemon import MakeDaemon
from tests.support.waiting import LONG_S, wait_until


def test_producers_and_commands_warn_of_a_typo_and_work(
    daemon: MakeDaemon, caplog: pytest.LogCaptureFixture
) -> None:
    one = daemon().start()
    one.write_config({"wokers": 3})
    assert one.run_command("reload", "--wait").returncode == 78

    for _ in range(2):
        with Client.from_config(one.config_path, timeout=LONG_S) as client:
            client.enqueue("count")
    assert caplog.text.count('unknown key "wokers"') == 1
    for words in ("enqueue count", "queue pause default", "queue resume default"):
        done = one.run_command(*words.split())
        assert done.returncode == 0, done.stderr
        assert done.stderr.startswith("warning: chronos.yaml:")
    wait_until(lambda: len(one.ledger.ends()) == 3)

    doctor = one.run_command("doctor", "--json")
    report = json.loads(doctor.stdout)
    assert (doctor.returncode, report["ok"], report["queues"]) == (78, False, ["default"])
    assert report["daemon"]["pid"] == one.pid
    assert "invalid-config" in [finding["code"] for finding in report["findings"]]
    for words in ("doctor", "check", "run", "run --in-process"):
        assert one.run_command(*words.split()).returncode == 78
    assert one.stop() == 0
