"""A pool without the key ``worker_pool`` follows the application's own setting."""

import json
import re

import pytest
import yaml

from tests.support.waiting import wait_until

slow = pytest.mark.slow

PROGRAM = """
note("import")
signals.worker_init.connect(lambda **_: note("init"), weak=False)
signals.worker_ready.connect(lambda sender, **_: note("ready", text=sender.pool_cls), weak=False)

@app.task
def sleeps_in():
    return time.sleep.__module__
"""
PATCH = "from gevent import monkey\nmonkey.patch_all()\n"


def with_pool(pool):
    return f"app.conf.worker_pool = {pool!r}\n{PROGRAM}"


def complaints(one):
    records = map(json.loads, one.log_text().splitlines())
    events = [record["event"] for record in records if record["level"] in ("warning", "error")]
    return [event for event in events if "append-only file" not in event]  # the test's server has none


@pytest.mark.parametrize(
    ("pool", "keys", "module"),
    [
        pytest.param("solo", {}, "time", id="solo"),
        pytest.param("gevent", {}, "gevent.hub", id="gevent", marks=slow),
        pytest.param("threads", {"preload": False, "beat": True}, "time", id="no preload", marks=slow),
    ],
)
def test_a_daemon_starts_one_process_of_that_pool_and_sends_each_signal_once(program, pool, keys, module):
    one = program(with_pool(pool), workers=None, **keys).start()
    assert one.script("found = outcome(sleeps_in.delay())") == ["SUCCESS", module]
    (worker,) = one.ask("status")["workers"]
    assert [(entry.pid, entry.note) for entry in one.ledger.entries("ready")] == [(worker["pid"], pool)]
    assert len(one.ledger.entries("init")) == 1
    wait_until(lambda: not one.ask("status")["templates"])
    assert not [line for line in one.log_records("worker ended") if line["level"] != "debug"]
    assert (one.stop(), complaints(one)) == (0, [])


@pytest.mark.parametrize(("pool", "key"), [("prefork", None), pytest.param("solo", "threads", marks=slow)])
def test_prefork_or_the_key_needs_only_one_import(program, pool, key):
    one = program(with_pool(pool), worker_pool=key).start()
    assert (len(one.ledger.entries("import")), one.notes("ready", "-")) == (1, [key or pool])


@slow
def test_a_burst_follows_an_application_that_patches_itself(program):
    one = program(with_pool("gevent"))
    task_id = one.script("found = sleeps_in.delay().id")
    one.write_program(PATCH + with_pool("gevent"))
    assert one.run_command("check").returncode == 0
    assert one.run_command("run", "--burst").returncode == 0
    one.write_program("")
    assert one.script(f"found = outcome(app.AsyncResult({task_id!r}))") == ["SUCCESS", "gevent.hub"]


@slow
def test_only_the_pools_without_the_key_follow(program):
    pools = {"web": {"queues": ["web"], "worker_pool": "prefork"}, "gpu": {"queues": ["gpu"]}}
    one = program(with_pool("solo"), queues=["celery", "web", "gpu"], pools=pools).start()
    assert sorted(one.notes("ready", "-")) == ["prefork", "solo", "solo"]
    assert len(one.ledger.entries("init")) == 3


@slow
@pytest.mark.parametrize("overlap_workers", [False, True])
def test_a_reload_follows_a_change_of_the_setting(program, overlap_workers):
    one = program(PROGRAM, workers=None, overlap_workers=overlap_workers).start()
    for pool, module in (("gevent", "gevent.hub"), ("prefork", "time")):
        one.write_program(with_pool(pool))
        one.redeploy()
        wait_until(lambda pool=pool: one.notes("ready", "-")[-1] == pool)
        assert one.script("found = outcome(sleeps_in.delay())") == ["SUCCESS", module]


@slow
def test_a_rolling_restart_refuses_another_pool_and_keeps_the_workers(program):
    one = program(PROGRAM, overlap_workers=True).start()
    one.write_program(with_pool("solo"))
    ended = one.run_command("restart", "--wait")
    assert ended.returncode != 0
    assert "worker_pool has changed from prefork to solo" in ended.stderr
    assert one.script("found = outcome(sleeps_in.delay())[0]") == "SUCCESS"


def test_check_shows_the_pool_even_if_the_setting_is_a_class(program):
    one = program(
        "from celery.concurrency.solo import TaskPool\napp.conf.worker_pool = TaskPool", workers=None
    )
    report = json.loads(one.run_command("check", "--json").stdout)
    assert (report["pools"]["default"]["worker_pool"], report["workers"], report["warnings"]) == (
        "solo",
        1,
        [],
    )
    assert "the application's worker_pool is solo" in report["meaning"]["celery"]


@slow
@pytest.mark.parametrize(
    ("pool", "keys"), [("eventlet", {}), ("aio_pool:AsyncIOPool", {}), ("solo", {"min_workers": 1})]
)
def test_a_pool_that_cannot_be_followed_is_refused_with_the_line_to_add(program, pool, keys):
    one = program(with_pool(pool), **keys)
    assert one.start(wait=False).wait() == 78
    line = re.search("add `(worker_pool: .*?)`", one.run_command("check").stderr)[1]
    one.write_config(keys | yaml.safe_load(line))
    assert one.run_command("check").returncode == 0
