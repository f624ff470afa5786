"""A reload gives the warnings of ``chronosd check``."""

import json

TASKS = """
from chronosd import handler

@handler(cron="*/7 * * * *", queue="other")
def nightly(): ...
"""
CONFIG = {
    "handlers": ["tasks"],
    "queues": {"default": 1, "other": {"per_kind": {"tasks.nihgtly": {"max_in_flight": 1}}}},
    "pools": {"own": {"queues": ["default"]}},
    "max_payload": "100MiB",
    "schedules": {"s": {"kind": "tasks.nightly", "queue": "other", "cron": "0 1 * * *", "timezone": "EST"}},
}


def test_a_daemon_of_one_pool_gives_the_warnings_of_the_whole_file(daemon):
    one = daemon(workers=1, config=CONFIG, args=["--pool", "own"])
    (one.directory / "tasks.py").write_text(TASKS)
    one.start()
    checked = one.run_command("check", "-c", str(one.config_path)).stderr.splitlines()
    reloaded = json.loads(one.run_command("reload", "--wait", "--json").stdout)["warnings"]
    assert [f"warning: {line}" for line in reloaded] == checked
    parts = ("capped at 47MiB", "EST has no daylight", "'tasks.nihgtly'", "*/7 matches")
    assert len(reloaded) == len(parts)
    assert all(any(part in line for line in reloaded) for part in parts)
