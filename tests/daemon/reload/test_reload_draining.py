"""Replaced workers that still run tasks, while reloads, restarts and stops go on."""

import time

from chronosd import Client
from tests.support.daemons.daemon import Daemon, MakeDaemon
from tests.support.daemons.reloading import last_reload
from tests.support.waiting import PROMPT_S, wait_until


def start_long(one: Daemon, client: Client, until: str = "never") -> str:
    """Enqueues a task that runs until there is such a file, and returns its id when it has started."""
    task_id = client.enqueue("count", {"until": until}, max_retry=0).id
    wait_until(lambda: task_id in one.ledger.starts(), what="a running task")
    return task_id


def test_one_long_task_delays_no_later_reload_and_keeps_only_its_own_worker(
    daemon: MakeDaemon, client: Client
) -> None:
    """The second reload waited for the workers of the first, and failed after a minute: a deployment that
    met a task of half an hour had to be repeated until that had ended."""
    one = daemon(workers=2, reload_timeout="10s").start()
    start_long(one, client)
    (busy,) = [worker["pid"] for worker in one.ask("status")["workers"] if worker["tasks"]]
    for revision in range(2, 8):
        done = one.ask("reload", wait=True)
        assert done["ok"], done
        assert one.ask("status")["revision"] == revision
    one.wait_workers(3)
    assert [worker["pid"] for worker in one.ask("status")["leaving"]] == [busy]


def test_a_reload_without_room_for_more_processes_is_refused_with_the_tasks_in_the_way(
    daemon: MakeDaemon, client: Client
) -> None:
    """Each reload may leave a worker with a long task behind: without a limit they would fill the memory."""
    one = daemon(workers=1).start()
    first = start_long(one, client, until="go")
    assert one.ask("reload", wait=True)["ok"]
    others = []
    for _ in range(2):
        others.append(start_long(one, client))
        assert one.ask("reload", wait=True)["ok"]
    pids = one.wait_workers(4)
    refused = one.ask("reload", wait=True)
    assert refused["code"] == 1
    assert refused["error"].startswith(
        f"cannot reload yet: 3 replaced workers are still running 3 tasks: count {first} (queue default, for "
    )
    assert all(f"count {task_id}" in refused["error"] for task_id in others)
    assert refused["took_s"] < PROMPT_S, "at once, not when reload_timeout is over"
    assert one.worker_pids() == pids, "what runs goes on"
    (one.directory / "go").touch()
    wait_until(lambda: first in one.ledger.ends(), what="the end of the first task")
    one.wait_workers(3)
    assert one.ask("reload", wait=True)["ok"]
    assert last_reload(one)["ok"]


def test_a_restart_without_room_for_more_processes_is_refused_like_a_reload(
    daemon: MakeDaemon, client: Client
) -> None:
    """It waited until one of the replaced workers had ended, and did not say so."""
    one = daemon(workers=1).start()
    ids = []
    for _ in range(3):
        ids.append(start_long(one, client))
        assert one.ask("reload", wait=True)["ok"]
    pids = one.wait_workers(4)
    refused = one.ask("restart", wait=True)
    assert refused["code"] == 1
    assert refused["error"].startswith(
        f"cannot restart yet: 3 replaced workers are still running 3 tasks: count {ids[0]} (queue default"
    )
    assert one.worker_pids() == pids
    assert not one.ask("status")["restarting"]


def test_one_long_task_delays_the_replacement_of_the_other_workers_for_some_seconds_only(
    daemon: MakeDaemon, client: Client
) -> None:
    """A rolling restart, and every worker that had outgrown `recycle.max_memory`, waited for its end."""
    one = daemon(workers=2).start()
    before = one.wait_workers(2)
    start_long(one, client)
    assert one.ask("restart", wait=True)["ok"]
    status = one.ask("status")
    assert not {worker["pid"] for worker in status["workers"]} & set(before)
    wait_until(lambda: len(one.ask("status")["leaving"]) == 1, what="the end of the idle worker")


def test_a_term_while_workers_of_several_reloads_drain_is_bounded_by_shutdown_timeout(
    daemon: MakeDaemon, client: Client
) -> None:
    """Workers that drained already kept their hour: the stop waited for them."""
    one = daemon(workers=1, shutdown_timeout="500ms", kill_grace="500ms").start()
    for _ in range(2):
        start_long(one, client)
        assert one.ask("reload", wait=True)["ok"]
    one.wait_workers(3)
    began_at = time.monotonic()
    assert one.stop() == 0
    assert time.monotonic() - began_at < PROMPT_S
