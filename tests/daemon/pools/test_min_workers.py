"""What makes a pool with ``min_workers`` grow, and how it is shown. See also chaos/test_scaling_pairs.py."""

import signal

import pytest

from tests.support.apps.celery_project import CeleryProject
from tests.support.apps.kinds import KINDS
from tests.support.daemons import containers
from tests.support.daemons.pools import sizes, wait_for, wait_for_autoscaler
from tests.support.interfaces.browser import expect, log_in
from tests.support.interfaces.scrape import address, scrape, total
from tests.support.waiting import LONG_S, wait_until

RANGE = {"workers": 3, "min_workers": 1, "concurrency": 1}

FRAGILE = """
    import os, time
    from tests.support.apps.jobs import sync
    while os.path.exists("slow"):
        time.sleep(0.01)
    if os.path.exists("broken"):
        raise RuntimeError("the database is down")
"""


def hold(client, count, **options):
    return [client.enqueue("sync", {"until": "go"}, **options) for _ in range(count)]


def wait_for_starts(running, count):
    wait_until(lambda: len(running.ledger.starts()) == count, what=f"{count} starts")


def test_only_the_pool_with_a_backlog_grows_and_scale_sets_its_maximum(daemon, client):
    running = daemon(**RANGE, queues=["default", "ocr"], pools={"heavy": {"queues": ["ocr"]}}).start()
    assert "up to 2 workers in pool default instead of 3" in running.run_command("scale", "2").stdout
    assert sizes(running) == {"default": 1, "heavy": 1}
    hold(client, 5)
    wait_for_starts(running, 2)
    wait_for_autoscaler(running)
    assert sizes(running) == {"default": 2, "heavy": 1}
    running.send(signal.SIGTTIN)
    wait_for_starts(running, 3)
    assert [record["count"] for record in running.log_records("pool grows")] == [2, 3]


def test_tasks_that_a_pause_or_a_limit_holds_back_start_no_worker(daemon, client, inspector):
    queues = {
        "paused": {},
        "in_flight": {"max_in_flight": 1},
        "rate": {"rate_limit": "1/h"},
        "per_key": {"per_key": {"max_in_flight": 1}},
        "per_kind": {"per_kind": {"sync": {"rate_limit": "1/h"}}},
    }
    inspector.pause("paused")
    for queue in queues:
        hold(client, 3, queue=queue, key="ada" if queue == "per_key" else None)
    running = daemon(workers=1, min_workers=1, concurrency=4, queues=queues).start()
    wait_for_starts(running, 4)
    assert running.ask("scale", count=3)["ok"]  # only now, because those four tasks were a backlog
    hold(client, 1, queue="per_kind")  # the index lists its kind again, and no worker tries it
    wait_for_autoscaler(running)
    assert not running.log_records("pool grows")
    wait_for(running, "start", *hold(client, 1, queue="per_key", key="bob"))


def test_a_new_worker_is_missing_only_if_it_cannot_load(daemon, client):
    keys = {"handlers": {"sync": "handlers:sync"}, "startup_timeout": LONG_S}
    running = daemon(**RANGE, handlers=FRAGILE, config=keys).start()
    for name in ("slow", "broken"):
        (running.directory / name).touch()
    hold(client, 3)
    running.wait_workers(2)
    wait_for_autoscaler(running)
    assert running.ask("status")["status"] == "1 of 1 worker running (min 1, max 3)"
    (running.directory / "slow").unlink()
    wait_until(lambda: len(running.log_records("worker restart delayed")) >= 4)
    assert running.ask("status")["status"] == "1 of 2 workers running (min 1, max 3)"
    (running.directory / "broken").unlink()
    wait_for_starts(running, 3)


ONLY_FIRST = """
    import contextlib, os, time
    from tests.support.apps.jobs import sync

    @contextlib.asynccontextmanager
    async def lifespan():
        if not open("/proc/self/cmdline").read().startswith("chronosd: worker 0"):
            assert not os.path.exists("one device"), "no second device"
        elif os.path.exists("no device"):
            time.sleep(0.2)  # the added worker fails first
            raise RuntimeError("no first device")
        yield
"""
DEVICES = RANGE | {"workers": 2, "handlers": {"sync": "handlers:sync"}, "lifespan": "handlers:lifespan"}


def test_an_added_worker_that_cannot_load_does_not_fail_a_reload(daemon, client):
    running = daemon(handlers=ONLY_FIRST, config=DEVICES).start()
    (running.directory / "one device").touch()
    hold(client, 3)
    wait_until(lambda: running.log_records("worker restart delayed"))
    assert running.ask("reload", wait=True)["ok"]


def test_a_failed_reload_warns_of_a_restart_only_if_an_initial_worker_fails(daemon, client):
    running = daemon(handlers=ONLY_FIRST, config=DEVICES).start()
    hold(client, 2)
    wait_for_starts(running, 2)
    for fault, error in (("one device", "no second device"), ("no device", "no first device")):
        (running.directory / fault).touch()
        answer = running.ask("reload", wait=True)
        assert error in str(answer["problems"])
        warnings = str(answer["warnings"])
        assert "`overlap_workers: false`" in warnings
        assert ("a restart would" in warnings) == (fault == "no device")


def test_the_autoscaler_runs_only_while_the_file_has_the_key(daemon):
    running = daemon().start()
    assert "autoscaler" not in running.ask("status")["loops"]
    for keys, size in ((RANGE, 1), ({"workers": 2}, 2)):
        running.write_config(keys)
        assert running.ask("reload", wait=True)["ok"]
        status = running.ask("status")
        assert status["target"] == size
        assert ("autoscaler" in status["loops"]) == ("min_workers" in status) == ("min_workers" in keys)


def test_a_small_pool_may_have_as_many_draining_workers_as_a_large_pool(daemon, client):
    running = daemon(**RANGE | {"concurrency": 2}).start()
    for _ in range(4):
        wait_for(running, "start", *hold(client, 1))
        assert running.ask("reload", wait=True)["ok"]


def test_a_small_pool_recycles_a_worker_beside_one_that_drains(daemon, client):
    running = daemon(**RANGE | {"concurrency": 4}).start()
    wait_for(running, "start", *hold(client, 1))
    running.write_config(RANGE | {"concurrency": 4, "recycle": {"max_memory": "1MiB"}})
    assert running.ask("reload", wait=True)["ok"]
    wait_until(lambda: running.log_records("replacing worker"), what="a recycled worker")
    assert not running.ledger.ends()


def test_a_task_gets_a_new_worker_beside_a_blocked_event_loop(daemon, client):
    running = daemon(**RANGE | {"concurrency": 8}).start()
    wait_for(running, "start", client.enqueue("block", {"sleep": 2 * LONG_S}))
    hold(client, 2)  # the blocked worker may have asked for one
    wait_until(lambda: len({entry.pid for entry in running.ledger.entries("start")}) == 2)


@pytest.mark.slow(in_gate=True)
@pytest.mark.parametrize("kind", ["spins", "spins_in_child"])
def test_automatic_concurrency_grows_for_cpu_time(daemon, client, kind):
    handlers = KINDS | {kind: f"tests.support.apps.cpu_handlers:{kind}"}
    running = daemon(workers=2, min_workers=1, concurrency="auto", config={"handlers": handlers}).start()
    client.enqueue_many([(kind, None)] * 30)
    wait_until(lambda: len({entry.pid for entry in running.ledger.entries("start")}) == 2)


@pytest.mark.slow
@pytest.mark.userns
def test_automatic_concurrency_does_not_grow_while_memory_is_short(daemon, client, tmp_path):
    source = """
        def render(task):
            picture = b"x" * (200 << 20)
            while picture:
                pass
    """
    keys = {"workers": 1, "min_workers": 1, "concurrency": "auto", "handlers": {"render": "handlers:render"}}
    running = daemon(handlers=source, config=keys)
    running.start(launcher=containers.imitated(tmp_path / "cgroup", 512))
    client.enqueue_many([("render", None)] * 10)
    wait_until(lambda: running.ask("status")["workers"][0]["memory_limited"])
    running.ask("scale", count=2)
    wait_for_autoscaler(running)
    assert not running.log_records("pool grows")


def test_commands_and_metrics_show_the_size_and_its_range(daemon):
    running = daemon(**RANGE, http={"listen": "127.0.0.1:0"}).start()
    for words, text in {
        "status": "1 of 1 worker running (min 1, max 3)",
        "top --once": "1 of 1 worker (min 1, max 3)",
        "daemons": "1 of 1 (min 1, max 3)",
        "doctor": "daemon running with 1 worker (min 1, max 3)",
        "check": "1 to 3 workers; each new worker imports the application",
    }.items():
        wait_until(
            lambda words=words, text=text: text in running.run_command(*words.split()).stdout, what=text
        )
    wait_until(lambda: total(scrape(address(running)), "chronos_workers", state="ready") == 1)
    series = scrape(address(running))
    assert total(series, "chronos_workers", state="target") == total(series, "chronos_pool_min_workers") == 1
    assert total(series, "chronos_pool_max_workers") == total(series, "chronos_pool_capacity") == 3


def test_celerys_stats_have_the_maximum_and_the_current_processes(tmp_path, redis_url, namespace):
    with CeleryProject(tmp_path, redis_url=redis_url, namespace=namespace, **RANGE).start() as running:
        (stats,) = running.script("found = until(app.control.inspect().stats)").values()
        assert stats["pool"] == {"max-concurrency": 3, "processes": running.wait_workers(1)}
        assert "imports the application" not in running.run_command("check").stdout


@pytest.mark.slow
@pytest.mark.browser
def test_the_console_shows_the_range_and_sets_the_maximum(daemon, tab):
    running = daemon(**RANGE, http={"listen": "127.0.0.1:0", "console": True}).start()
    page = tab()
    log_in(page, running, "active")
    expect(page.get_by_text("1 of 1 worker (min 1, max 3)")).to_be_visible()
    expect(page.get_by_label("Maximum workers")).to_have_value("3")
    page.get_by_label("Maximum workers").fill("5")
    page.get_by_role("button", name="Scale").click()
    expect(page.get_by_text("This daemon will have up to 5 workers")).to_be_visible()
    assert running.ask("status")["max_workers"] == 5
