"""`concurrency: auto` in a container of 512 MiB, with real handlers."""

import json
import os
import signal
from contextlib import closing
from itertools import accumulate

import psutil
import pytest

from chronosd.ipc.reservations import Reservations
from tests.support.daemons import containers
from tests.support.waiting import wait_until

pytestmark = pytest.mark.userns

LIMIT = 512
KINDS = ("holds", "holds_later", "holds_in_child", "holds_until_released", "listens", "blocks_on_child")
KINDS += ("uses_model", "uses_pool")


@pytest.fixture
def make(daemon):
    def make_daemon(args=(), **keys):
        handlers = {kind: f"tests.support.apps.memory_handlers:{kind}" for kind in KINDS}
        defaults = {"handlers": handlers, "workers": 2, "concurrency": "auto", "log": {"format": "json"}}
        return daemon(args=args, config=defaults | keys)

    return make_daemon


@pytest.fixture
def launcher(tmp_path):
    return containers.imitated(tmp_path / "cgroup", LIMIT)


def enqueue(client, kind, count, size, prefix="", **options):
    """The ids begin with the prefix, or with the kind."""
    ids = [f"{prefix or kind}-{number}" for number in range(count)]
    client.enqueue_many([(kind, size, {"task_id": task_id, **options}) for task_id in ids])


def wait_for_ends(ledger, count):
    wait_until(lambda: len(ledger.ends()) == count, what=f"{count} ends")
    assert set(ledger.starts().values()) == {1}


def most_at_once(ledger, prefix=""):
    return max(
        accumulate(1 if e.what == "start" else -1 for e in ledger.entries() if e.id.startswith(prefix))
    )


def reservations(running):
    with closing(Reservations(running.runtime_dir)) as table:
        return table.others()


def release(running):
    (running.directory / "released").touch()


@pytest.mark.slow(in_gate=True)
@pytest.mark.parametrize(
    ("kind", "args"),
    [("holds", ()), ("holds_later", ()), ("holds_in_child", ()), ("holds", ("--in-process",))],
    ids=["sync", "async", "child", "in-process"],
)
def test_a_backlog_stays_within_the_limit(make, client, tmp_path, kind, args):
    enqueue(client, kind, 40, 45)
    with containers.enforced(tmp_path / "cgroup", LIMIT) as launcher, make(args) as running:
        wait_for_ends(running.start(launcher=launcher).ledger, 40)
        assert 3 <= most_at_once(running.ledger) <= 10


@pytest.mark.slow
def test_pools_and_the_workers_of_a_reload_share_the_memory(make, client, launcher):
    for queue in ("a", "b"):
        enqueue(client, "holds_later", 16, 60, prefix=queue, queue=queue)
    pools = {queue: {"queues": [queue], "workers": 1} for queue in ("a", "b")}
    running = make(queues=["a", "b"], pools=pools).start(launcher=launcher)
    wait_until(lambda: len(running.ledger.ends()) >= 8)
    assert running.run_command("reload", "--wait").returncode == 0
    wait_for_ends(running.ledger, 32)
    assert 3 <= most_at_once(running.ledger) <= 7


@pytest.mark.parametrize(
    ("keys", "least_mib"),
    [({}, 150), ({"preload": True}, 70)],
    ids=["import and lifespan", "preload"],
)
def test_a_reload_waits_until_tasks_have_made_room_for_the_application(
    make, client, launcher, keys, least_mib
):
    running = make(workers=1, lifespan="tests.support.apps.memory_handlers:lifespan", **keys)
    (running.directory / "ballast").write_text("75")
    enqueue(client, "holds_until_released", 1, 300)
    running.start(launcher=launcher)
    wait_until(lambda: any(row.held > 290 << 20 for row in reservations(running)))
    running.send(signal.SIGHUP)
    record, *_ = wait_until(lambda: running.log_records("waiting for memory before starting the application"))
    assert least_mib <= record["need_mb"] < least_mib + 60
    release(running)
    wait_until(lambda: [worker["generation"] for worker in running.ask("status")["workers"]] == [2])


def test_small_tasks_fill_every_slot(make, client, launcher):
    enqueue(client, "holds_later", 2000, 0)
    ledger = make().start(launcher=launcher).ledger
    wait_until(lambda: ledger.entries() and most_at_once(ledger) == 128)


def run_one_by_one(client, running, kind, sizes):
    for number, size in enumerate(sizes, 1):
        enqueue(client, kind, 1, size, prefix=f"lone-{number}")
        wait_for_ends(running.ledger, number)
        wait_until(lambda: not any(row.kinds for row in reservations(running)), what="its measurement")


@pytest.mark.slow(in_gate=True)
def test_a_model_that_a_later_task_loads_does_not_starve_its_kind(make, client, launcher):
    ledger = (running := make(workers=1).start(launcher=launcher)).ledger
    run_one_by_one(client, running, "uses_model", [0, 210])
    enqueue(client, "uses_model", 2000, 210)
    wait_until(lambda: most_at_once(ledger) >= 32 or len(ledger.ends()) > 100)
    assert most_at_once(ledger) >= 32


@pytest.mark.slow
@pytest.mark.parametrize(("size", "fitting"), [(150, 2), (260, 1)])
def test_a_pool_of_buffers_is_not_taken_for_a_model(make, client, launcher, size, fitting):
    ledger = (running := make(workers=1).start(launcher=launcher)).ledger
    run_one_by_one(client, running, "uses_pool", [0, size, size])
    enqueue(client, "uses_pool", 8, size)
    wait_until(lambda: len(ledger.ends()) == 11 or most_at_once(ledger) > fitting)
    assert most_at_once(ledger) <= fitting


@pytest.mark.slow
def test_a_preloaded_application_counts_once_where_no_usage_is_shown(make, client, launcher):
    running = make(workers=4, preload=True)
    (running.directory / "ballast").write_text("150")
    enqueue(client, "holds", 100, 10)
    wait_for_ends(running.start(launcher=launcher).ledger, 100)
    assert 8 <= most_at_once(running.ledger) <= (LIMIT - 150) / 10


@pytest.mark.slow
def test_a_healthy_backlog_is_reported_once_with_advice_that_suits_it(make, client, tmp_path):
    def remedies():
        findings = json.loads(running.run_command("doctor", "--json").stdout)["findings"]
        return [(one["remedy"], one["is_error"]) for one in findings if one["code"] == "memory-short"]

    running = make(workers=1)
    (running.directory / "impatient").touch()
    enqueue(client, "holds_until_released", 4, 100)
    running.start(launcher=containers.imitated(tmp_path / "cgroup", 200))
    ((remedy, is_error),) = wait_until(remedies)
    assert ("memory limit" in remedy, "max_in_flight" in remedy, is_error) == (True, True, False)
    release(running)
    wait_for_ends(running.ledger, 4)
    wait_until(lambda: not running.ask("status")["workers"][0]["short_of_memory"])
    (warning,) = running.log_records("tasks have been held back for memory for a minute")
    assert warning["advice"] == remedy


def test_tasks_that_never_end_all_start_and_so_does_a_large_one_behind_them(make, client, launcher):
    enqueue(client, "listens", 8, 0)
    enqueue(client, "holds", 1, 170)
    running = make().start(launcher=launcher)
    wait_until(lambda: len(running.ledger.starts()) == 9 and running.ledger.ends())
    release(running)


def test_the_child_of_blocked_parents_starts(make, client, launcher):
    enqueue(client, "blocks_on_child", 4, 20)
    wait_for_ends(make().start(launcher=launcher).ledger, 8)


@pytest.mark.parametrize(
    "keys",
    [
        {"concurrency": 6},
        {"queues": {"default": {"per_kind": {"holds_until_released": {"max_in_flight": 6}}}}},
    ],
    ids=["concurrency", "max_in_flight"],
)
def test_a_number_is_exact(make, client, tmp_path, keys):
    enqueue(client, "holds_until_released", 6, 40)
    running = make(workers=1, **keys).start(launcher=containers.imitated(tmp_path / "cgroup", 128))
    wait_until(lambda: len(running.ledger.starts()) == 6)
    release(running)


@pytest.mark.slow
def test_tasks_that_are_held_back_are_explained_and_left_to_another_daemon(make, client, tmp_path):
    def output(*words):
        return full.run_command(*words).stdout

    enqueue(client, "holds_until_released", 4, 100)
    full = make(workers=1).start(launcher=containers.imitated(tmp_path / "cgroup", 200))
    wait_until(lambda: "no memory left in 1 worker" in output("top", "--once"))
    wait_until(lambda: "free memory" in output("task", "show", "holds_until_released-3"))
    release(other := make())
    other.start()
    wait_until(lambda: len(other.ledger.ends()) == 3)
    assert len(full.ledger.starts()) == 1
    wait_until(lambda: "no memory left" not in output("top", "--once"))  # no task is waiting any more
    release(full)


def test_after_a_kill_at_the_limit_the_successor_begins_with_one_task(make, client, tmp_path):
    """The killed task was small, so only the kill tells the successor to be careful."""
    enqueue(client, "listens", 1, 1)
    running = make(workers=1).start(launcher=containers.imitated(tmp_path / "cgroup", 1))
    wait_until(lambda: running.ledger.starts() and any(row.is_exhausted for row in reservations(running)))
    (worker,) = running.worker_pids()
    os.kill(worker, signal.SIGSTOP)
    containers.imitated(tmp_path / "cgroup", 4096)
    enqueue(client, "listens", 5, 0, prefix="later")
    os.kill(worker, signal.SIGKILL)
    wait_until(lambda: "seems to have run out of memory" in running.log_text())
    wait_until(lambda: any(row.pending > 1 << 30 for row in reservations(running)))
    release(running)
    wait_until(lambda: len(running.ledger.ends()) >= 5)


def test_memory_returns_to_the_system_after_a_backlog(make, client):
    running = make(workers=1).start()
    worker = psutil.Process(running.worker_pids()[0])
    before = worker.memory_info().rss
    enqueue(client, "holds", 60, 20)
    wait_for_ends(running.ledger, 60)
    wait_until(lambda: worker.memory_info().rss < before + (15 << 20))
