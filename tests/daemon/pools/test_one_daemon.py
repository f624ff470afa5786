"""Several pools in one daemon: their queues, sizes and reloads."""

import os
import signal

import pytest

from tests.support.daemons.pools import HEAVY, TWO_POOLS, pool_serving, pools_by_pid, sizes, wait_for
from tests.support.waiting import wait_until

APPLICATION = """
    import contextlib, os, pathlib, sqlite3

    @contextlib.asynccontextmanager
    async def all_but_worker_2():
        if os.environ["CHRONOSD_WORKER"].rpartition("-")[2].startswith("2."):
            raise RuntimeError("no GPU left")
        yield

    def connect():
        pathlib.Path(f"relay-{os.getpid()}").touch()
        return sqlite3.connect("shop.db")
"""


@pytest.mark.parametrize("preload", [False, True])
def test_a_full_pool_delays_no_other_and_its_killed_worker_is_replaced_in_it(daemon, client, preload):
    one = daemon(**TWO_POOLS, preload=preload).start()
    held = []
    for _ in range(3):
        held.append(client.enqueue("sync", {"until": "go"}, queue="ocr"))
        wait_until(lambda: len(one.ledger.starts()) >= min(len(held), 2))
    assert pool_serving(one, client, "mail") == "default"
    busy = [entry.pid for entry in one.ledger.entries("start") if entry.id in {task.id for task in held}]
    assert sorted(busy) == sorted(pid for pid, pool in pools_by_pid(one).items() if pool == "heavy")

    os.kill(busy[0], signal.SIGKILL)
    one.wait_workers(3, without=busy[:1])
    (one.directory / "go").touch()
    ended_in = [wait_for(one, "end", task).pid for task in held]
    assert {pools_by_pid(one)[pid] for pid in ended_in} == {"heavy"}


def test_limits_and_recycling_apply_in_their_pool_and_one_worker_relays_the_outbox(daemon, client):
    one = daemon(
        handlers=APPLICATION,
        outbox={"connect": "handlers:connect"},
        queues={"default": 1, "ocr": {"max_in_flight": 1}},
        pools={"heavy": HEAVY | {"recycle": {"max_tasks": 1}}},
    ).start()
    scans = [client.enqueue("sync", {}, queue="ocr") for _ in range(4)]
    assert len({wait_for(one, "end", task).pid for task in scans}) == 4
    assert [entry.what for entry in one.ledger.entries()] == ["start", "end"] * 4
    (pid,) = {wait_for(one, "end", client.enqueue("sync", {})).pid for _ in range(3)}
    assert wait_until(lambda: [file.name for file in one.directory.glob("relay-*")]) == [f"relay-{pid}"]


def test_each_pool_keeps_its_scaled_size_until_its_own_setting_changes(daemon):
    one = daemon(**TWO_POOLS).start()
    assert "1 worker in pool heavy instead of 2" in one.run_command("scale", "1", "--pool", "heavy").stdout
    one.send(signal.SIGTTIN)
    wait_until(lambda: sizes(one) == {"default": 2, "heavy": 1})
    assert (
        one.ask("scale", count=1, pool="hevy")["error"]
        == "unknown pool 'hevy'; available pools: default, heavy"
    )

    one.write_config(TWO_POOLS | {"pools": {"heavy": HEAVY | {"workers": 3}}})
    assert one.ask("reload", wait=True)["ok"]
    assert sorted(pools_by_pid(one).values()) == ["default"] * 2 + ["heavy"] * 3

    assert one.run_command("stop", "--pool", "heavy").returncode == 1
    assert one.ask("status")["state"] == "running"


@pytest.mark.parametrize("preload", [False, True])
def test_a_reload_adds_and_removes_pools_and_moves_a_queue_whose_task_is_running(daemon, client, preload):
    one = daemon(**TWO_POOLS, preload=preload).start()
    held = client.enqueue("sync", {"until": "go"}, queue="ocr")
    started = wait_for(one, "start", held)

    pools = {"a": {"queues": ["default"]}, "b": {"queues": ["ocr", "mail"]}}
    one.write_config(TWO_POOLS | {"pools": pools, "preload": preload})
    assert one.ask("reload", wait=True)["ok"]
    wait_until(
        lambda: [(w["pool"], w["state"]) for w in one.ask("status")["leaving"]] == [("heavy", "draining")]
    )
    assert sizes(one) == {"a": 1, "b": 1}
    assert [pool_serving(one, client, queue) for queue in ("default", "mail", "ocr")] == ["a", "b", "b"]
    assert one.ask("scale", count=2)["error"] == "choose a pool with --pool: a, b"

    (one.directory / "go").touch()
    assert wait_for(one, "end", held).pid == started.pid


def test_a_reload_that_fails_in_one_pool_changes_no_pool(daemon, client):
    one = daemon(**TWO_POOLS, handlers=APPLICATION).start()
    before = pools_by_pid(one)
    moved = {"heavy": HEAVY | {"queues": ["ocr", "mail"]}}
    one.write_config(TWO_POOLS | {"pools": moved, "lifespan": "handlers:all_but_worker_2"})
    assert "no GPU left" in one.ask("reload", wait=True)["error"]
    assert set(one.wait_workers(3)) == set(before)
    assert pool_serving(one, client, "mail") == "default"
