"""``run --pool``: daemons that share one file and one host."""

import json
import re
import shlex

import pytest

from chronosd import Inspector
from tests.support.daemons.daemon import Daemon
from tests.support.daemons.pools import TWO_POOLS, wait_for
from tests.support.manual.documents import DOCUMENTS
from tests.support.waiting import LONG_S, wait_until


def answer(one, *words):
    return json.loads(one.run_command(*words, "--json").stdout)


def diagnosis(one, code):
    """On a busy machine, doctor may give up on a daemon: it is asked until it has that finding."""
    return wait_until(lambda: [f["problem"] for f in answer(one, "doctor")["findings"] if f["code"] == code])


def test_commands_reach_the_daemon_of_a_pool_and_never_guess(daemon, client, redis_url, namespace):
    heavy = daemon(**TWO_POOLS, args=["--pool", "heavy"])
    same = {"redis_url": redis_url, "namespace": namespace, "config": TWO_POOLS}
    with Daemon(heavy.directory, **same, args=["--pool", "default"]) as default:
        for one, queue in ((heavy.start(), "ocr"), (default.start(), "mail")):
            assert wait_for(one, "end", client.enqueue("sync", {}, queue=queue)).pid in one.worker_pids()
        refused = heavy.run_command("stop")
        assert refused.returncode == 2
        assert "choose one with --pool default or --pool heavy" in refused.stderr
        assert answer(heavy, "reload", "--wait", "--pool", "heavy")["workers"] == 2
        assert answer(heavy, "quiet", "--pool", "heavy")["ok"]
        assert diagnosis(heavy, "quiet")[0].startswith("pool heavy: ")

    status = answer(heavy, "status")  # the killed daemon has left its socket
    assert (status["pid"], status["revision"], status["queues"]) == (heavy.pid, 2, ["ocr"])

    heavy.write_config({"pools": {}})
    assert "unknown pool 'heavy'; available pools: default" in answer(heavy, "reload", "--wait")["error"]


def test_a_second_daemon_of_the_same_pools_prints_the_command_that_stops_the_first(
    daemon, redis_url, namespace
):
    both = ["--pool", "default", "--pool", "heavy"]
    first = daemon(**TWO_POOLS, args=both).start()
    same = {"redis_url": redis_url, "namespace": namespace, "config": TWO_POOLS}
    with Daemon(first.directory, **same, args=["--pool", "default"]) as bystander:
        bystander.start()
        refused = first.run_command("run", *both)
        stop = re.search(
            rf"already running \(pid {first.pid}\); stop it with `chronosd (.*?)`", refused.stderr
        )
        assert stop, refused.stderr
        assert first.run_command(*shlex.split(stop[1])).returncode == 0
        assert first.wait() == 0
        assert answer(bystander, "status")["pid"] == bystander.pid


def test_schedules_fire_for_a_pool_that_does_not_run_and_doctor_names_it(daemon, redis_url, namespace):
    schedules = {"scan": {"kind": "sync", "every": "1s", "queue": "ocr", "misfire": "fire_once"}}
    one = daemon(**TWO_POOLS, schedules=schedules, args=["--pool", "default"]).start()
    with Inspector(redis_url, namespace=namespace, timeout=LONG_S) as inspector:
        wait_until(lambda: inspector.stats_of(["ocr"])[0].pending)
    assert diagnosis(one, "pool-not-running") == ["no running daemon serves ocr of pool heavy"]
    assert not one.ledger.entries()


def test_a_burst_ends_when_the_queues_of_its_pools_are_empty(daemon, client):
    pools = {"a": {"queues": ["mail"]}, "b": {"queues": ["ocr"]}}
    ids = {queue: client.enqueue("sync", {}, queue=queue).id for queue in TWO_POOLS["queues"]}
    one = daemon(**TWO_POOLS | {"pools": pools}, args=["--burst", "--pool", "a", "--pool", "b"])
    assert one.start(wait=False).wait() == 0
    assert set(one.ledger.ends()) == {ids["mail"], ids["ocr"]}


def test_an_unknown_pool_is_a_configuration_error(daemon):
    ended = daemon(**TWO_POOLS).run_command("run", "--pool", "hevy")
    assert ended.returncode == 78
    assert "unknown pool 'hevy'; available pools: default, heavy" in ended.stderr


@pytest.mark.slow
@pytest.mark.systemd
def test_the_units_of_the_manual_run_and_reload_one_pool_each(service, client):
    lines = re.search(r"\[Service\]\n(.*?)```", DOCUMENTS["pools"], re.DOTALL)[1].splitlines()
    service().write_config(**TWO_POOLS)
    default, heavy = service("chronosd@default"), service("chronosd@heavy")
    for unit in (default, heavy):
        unit.drop_in("pool", *lines)
        unit.start()
    kept, replaced = default.workers(), heavy.workers()
    heavy.systemctl("reload")
    wait_until(lambda: not heavy.workers() & replaced)
    wait_for(heavy, "end", client.enqueue("sync", {}, queue="ocr"))
    assert default.workers() == kept
    shown = heavy.machine.run("/opt/chronosd/bin/chronosd", "status", "--pool", "heavy").stdout
    assert "2 of 2 workers running in pool heavy" in shown
