"""A daemon whose workers fetch, but whose tasks wait for their own writes, says so until they continue."""

import json
from contextlib import contextmanager

import pytest

from chronosd import Client
from chronosd.contrib.celery import outages
from tests.support.apps.celery_deployment import GREEN, OnChronosd
from tests.support.interfaces.scrape import address, get, scrape
from tests.support.processes import paused
from tests.support.servers.plain_client import connect
from tests.support.servers.replication import replicated
from tests.support.waiting import LONG_S, wait_until

NOT_CONFIRMED = "the write was not confirmed: 0 of 1 replicas have it"
PROGRAM = """
@app.task(bind=True)
def count(self):
    ledger.write("end", self.request.id)
"""
STEPS = """
from tests.support.apps.ledger import Ledger

def charge(task):
    task.step("charge", int)
    Ledger.of_environment().write("end", task.id)
"""
POOLS = {"prefork": {}, "threads": {"concurrency": 10}, "greenlets": {"concurrency": 10, **GREEN}}


@contextmanager
def hanging_replica(primary, replica):
    with paused(replica.pid):
        yield NOT_CONFIRMED


@contextmanager
def stopped_replica(primary, replica):
    replica.kill()
    yield NOT_CONFIRMED
    replica.start(LONG_S)


@contextmanager
def missing_right(primary, replica):
    with connect(primary.url) as redis:
        redis.execute_command("ACL SETUSER", "default", "-wait")
        yield "NOPERM"
        redis.execute_command("ACL SETUSER", "default", "+wait")


def confirming(primary):
    return {"redis": {"url": primary.url, "confirm": {"replicas": 1}}, "http": {"listen": "127.0.0.1:0"}}


def ready_workers(where):
    return scrape(where)["chronos_workers", frozenset({("state", "ready")})]


def assert_that_every_view_shows(one, where, *reasons):
    status = wait_until(lambda: (found := one.ask("status"))["ready"] == 0 and found)
    wait_until(lambda: get(where, "/readyz")[0] == 503 and ready_workers(where) == 0)
    findings = json.loads(one.run_command("doctor", "--json").stdout)["findings"]
    problems = {found["code"]: found["problem"] for found in findings}
    for view in (status["status"], get(where, "/readyz")[1], problems["workers-missing"]):
        assert all(reason in view for reason in reasons), view


def assert_that_it_recovers(one, where, ids):
    wait_until(lambda: len(one.ledger.ends()) == len(ids))
    wait_until(lambda: one.ask("status")["ready"] == 1)
    wait_until(lambda: get(where, "/readyz")[0] == 200 and ready_workers(where) == 1)
    assert one.ledger.ends() == dict.fromkeys(ids, 1)


@pytest.mark.parametrize(
    ("pool", "cause"),
    [
        pytest.param("prefork", hanging_replica, marks=pytest.mark.slow(in_gate=True)),
        pytest.param("prefork", stopped_replica, marks=pytest.mark.slow),
        pytest.param("threads", missing_right, marks=pytest.mark.slow),
        pytest.param("greenlets", hanging_replica, marks=pytest.mark.slow),
    ],
)
def test_celery_tasks_whose_start_is_not_confirmed(tmp_path, namespace, pool, cause):
    with (
        replicated(tmp_path) as (primary, replica),
        OnChronosd(tmp_path / "shop", PROGRAM, redis_url=primary.url, namespace=namespace) as shop,
    ):
        ids = shop.script("found = [count.delay().id for _ in range(3)]")
        shop.write_config({"workers": 1} | POOLS[pool] | confirming(primary))
        with cause(primary, replica) as reason:
            where = address(shop.start())
            assert_that_every_view_shows(shop, where, "tasks cannot start", reason)
            assert shop.ledger.ends() == {}
        assert_that_it_recovers(shop, where, ids)


@pytest.mark.parametrize("event", ["restart", pytest.param("time limit", marks=pytest.mark.slow)])
def test_a_task_that_gives_up_an_unconfirmed_start_runs_later(tmp_path, namespace, event):
    """Its start mark is on the primary, where it would tell the next attempt to report a lost worker."""
    with (
        replicated(tmp_path) as (primary, replica),
        OnChronosd(tmp_path / "shop", PROGRAM, redis_url=primary.url, namespace=namespace) as shop,
    ):
        time_limit = 5 if event == "time limit" else None
        ids = shop.script(f"found = [count.apply_async(time_limit={time_limit}).id]")
        shop.write_config({"workers": 1, "shutdown_timeout": "10m"} | confirming(primary))
        with hanging_replica(primary, replica):
            shop.start()
            if event == "restart":
                wait_until(lambda: shop.log_records("task waits for redis before it starts"))
                assert shop.stop() == 0
                shop.start()
            else:
                wait_until(lambda: shop.log_records("task failed, will retry"))
        assert shop.script(f"found = outcome(app.AsyncResult({ids[0]!r}))") == ["SUCCESS", None]
        assert shop.ledger.ends() == dict.fromkeys(ids, 1)


@pytest.mark.slow
def test_a_stop_ends_the_wait_of_a_greenlet_for_its_confirmation(tmp_path, namespace):
    with (
        replicated(tmp_path) as (primary, replica),
        OnChronosd(tmp_path / "shop", PROGRAM, redis_url=primary.url, namespace=namespace) as shop,
    ):
        ids = shop.script("found = [count.delay().id]")
        config = {"workers": 1, "shutdown_timeout": "10m"} | POOLS["greenlets"]
        shop.write_config(config | confirming(primary))
        with hanging_replica(primary, replica):
            shop.start()
            wait_until(lambda: "tasks cannot start" in shop.ask("status")["status"])
            assert shop.stop(timeout_s=outages.MAX_WAIT_S / 2) == 0
        shop.start()
        assert shop.script(f"found = outcome(app.AsyncResult({ids[0]!r}))") == ["SUCCESS", None]
        assert shop.ledger.ends() == dict.fromkeys(ids, 1)


@pytest.mark.slow
def test_unconfirmed_steps_that_hold_all_slots(daemon, tmp_path, namespace):
    with (
        replicated(tmp_path) as (primary, replica),
        Client(primary.url, namespace=namespace, timeout=LONG_S) as client,
    ):
        config = {"handlers": {"charge": "handlers:charge"}, "concurrency": 2} | confirming(primary)
        one = daemon(redis_url=primary.url, handlers=STEPS, config=config, workers=1)
        where = address(one.start())
        with hanging_replica(primary, replica) as reason:
            ids = [client.enqueue("charge").id for _ in range(3)]
            assert_that_every_view_shows(one, where, "waiting steps hold all task slots", reason)
        assert_that_it_recovers(one, where, ids)
