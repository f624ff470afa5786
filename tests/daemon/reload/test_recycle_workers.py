"""Workers that have done enough, or grown too large, are replaced: one at a time, the successor first."""

import os
import signal
import time
from collections import Counter
from pathlib import Path

from chronosd import Client
from tests.support.apps.kinds import KINDS
from tests.support.daemons.daemon import MakeDaemon
from tests.support.daemons.reloading import dummy, plan, watched
from tests.support.queues.queue_view import QueueView
from tests.support.waiting import PROMPT_S, wait_until

LEAKING = """
    import asyncio
    from tests.support.apps.ledger import Ledger
    ledger = Ledger.of_environment()
    kept = []

    async def leak(task):
        with ledger.run(task.id, task.attempt):
            kept.append(b"x" * task.args["bytes"])
            await asyncio.sleep(task.args["sleep"])
"""


def test_four_that_leak_to_the_limit_together_are_recycled_one_by_one(
    daemon: MakeDaemon, client: Client, queue: QueueView
) -> None:
    one = daemon(
        handlers=LEAKING,
        workers=4,
        concurrency=1,
        shutdown_timeout="100ms",
        config={"handlers": {"leak": "handlers:leak"}, "recycle": {"max_memory": "150MiB"}},
    ).start()
    before = one.wait_workers(4)
    ids = [client.enqueue("leak", {"bytes": 150 << 20, "sleep": 1.5}, max_retry=0).id for _ in range(4)]
    with watched(one) as ready:
        most = 0

        def replaced() -> bool:
            nonlocal most
            now = one.worker_pids()
            most = max(most, len(now))
            return len(now) == 4 and not set(now) & set(before)

        wait_until(replaced, what="four fresh workers")
    queue.wait_finished()
    print(f"ready {min(ready)} to {max(ready)} in {len(ready)} looks, at most {most} processes")
    assert min(ready) == 4, "never fewer than four ready"
    assert most <= 5, "one by one"
    assert one.ledger.starts() == one.ledger.ends() == Counter(ids), "no task cut"
    assert one.ask("status")["recycled"] == {"recycle": 4}
    assert all(worker["rss_bytes"] < 150 << 20 for worker in one.ask("status")["workers"])


def test_a_worker_that_has_done_its_number_of_tasks_is_replaced(
    daemon: MakeDaemon, client: Client, queue: QueueView
) -> None:
    one = daemon(workers=1, recycle={"max_tasks": 500}).start()
    (first,) = one.wait_workers(1)
    ids = [info.id for info in client.enqueue_many([("count", {}, {"max_retry": 0})] * 2000)]
    one.wait_workers(1, without=[first])
    queue.wait_finished()
    assert one.ledger.starts() == one.ledger.ends() == Counter(ids)
    (why,) = {record["why"].split()[1] for record in one.log_records("replacing worker")}
    assert why == "tasks"


def test_a_worker_is_not_recycled_while_as_many_replaced_ones_still_run_tasks(
    daemon: MakeDaemon, client: Client
) -> None:
    """With tasks of minutes and a limit that they reach, four times the workers ran, and took four times the
    memory: the next reload was refused."""
    kinds = {**KINDS, "leak": "handlers:leak"}
    one = daemon(handlers=LEAKING, config={"handlers": kinds}, recycle={"max_memory": "150MiB"}).start()
    long = client.enqueue("count", {"until": "go"}, max_retry=0).id
    wait_until(lambda: long in one.ledger.starts(), what="a running task")
    assert one.ask("reload", wait=True)["ok"]
    one.wait_workers(2)
    client.enqueue("leak", {"bytes": 150 << 20, "sleep": 0})
    wait_until(one.ledger.ends, what="a worker above the limit")
    time.sleep(2)
    assert not one.log_records("replacing worker"), "not before the previous one has ended"
    (one.directory / "go").touch()
    wait_until(lambda: one.log_records("replacing worker"), what="a recycled worker")


def test_a_successor_that_cannot_load_leaves_the_old_worker_at_work(
    tmp_path: Path, redis_url: str, namespace: str
) -> None:
    with dummy(tmp_path / "d", redis_url, namespace, workers=1, recycle={"max_memory": "1MiB"}) as one:
        plan(one, "exit=1 later")
        one.start()
        (pid,) = one.wait_workers(1)
        wait_until(lambda: one.log_records("cannot replace worker"), what="a failed successor")
        assert one.ask("status")["ready"] == 1
        one.wait_workers(1)
        plan(one, "ok")
        one.wait_workers(1, without=[pid])


def test_a_limit_below_what_a_fresh_worker_has_is_said_and_not_a_fork_loop(
    tmp_path: Path, redis_url: str, namespace: str
) -> None:
    with dummy(tmp_path / "d", redis_url, namespace, workers=2, recycle={"max_memory": "1MiB"}) as one:
        one.start()
        wait_until(lambda: one.log_records("new worker is above the recycle limit"), what="a word")
        replaced = len(one.log_records("replacing worker"))
        assert replaced == 1
        assert one.ask("reload", wait=True)["ok"], "a reload ends the pause"
        wait_until(lambda: len(one.log_records("replacing worker")) == 2)


def test_an_old_worker_that_dies_while_its_successor_loads_is_replaced_once(
    tmp_path: Path, redis_url: str, namespace: str
) -> None:
    with dummy(tmp_path / "d", redis_url, namespace, workers=1) as one:
        one.start()
        (pid,) = one.wait_workers(1)
        plan(one, "slow=1")
        one.send(signal.SIGUSR2)
        one.wait_workers(2)
        os.kill(pid, signal.SIGKILL)
        wait_until(lambda: one.ask("status")["ready"] == 1 and not one.ask("status")["restarting"])
        one.wait_workers(1, without=[pid])


def test_a_stop_while_one_is_being_replaced_ends_both(tmp_path: Path, redis_url: str, namespace: str) -> None:
    with dummy(tmp_path / "d", redis_url, namespace, workers=1) as one:
        one.start()
        plan(one, "hang")
        one.send(signal.SIGUSR2)
        one.wait_workers(2)
        assert one.stop(timeout_s=PROMPT_S) == 0
