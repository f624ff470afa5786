"""In a named pool with ``concurrency: 1`` sync handlers have the main thread, and can be interrupted."""

import os
import signal

import pytest

from chronosd import Inspector, State
from chronosd.broker.keys import GROUP
from tests.support.processes import wait_gone
from tests.support.waiting import LONG_S, wait_until

POOLS = {"solo": {"queues": ["default"], "concurrency": 1}}
WAITS = ["sleep", "receive", "compute", "regex", "step", "event", "asyncio", "subprocess", "client"]
IN_MAIN_THREAD = [True, "import, lifespan", "state"]


@pytest.fixture
def isolated(application):
    def start(**keys):
        app = application("main_thread", **{"pools": POOLS, "kill_grace": "10m", **keys})
        app.daemon.start()
        return app

    return start


@pytest.fixture
def archived(redis_url, namespace, queue):
    """Waits until a task is archived, and returns its details."""

    def wait(info):
        wait_until(lambda: info.id in queue.ids(State.ARCHIVED))
        return inspector.show_task("default", info.id)

    with Inspector(redis_url, namespace=namespace, timeout=LONG_S) as inspector:
        yield wait


def started(app, kind, args=None, **options):
    info = app.enqueue(kind, args, **options)
    wait_until(lambda: app.daemon.ledger.starts()[info.id])
    return info


def test_only_a_named_pool_gives_up_the_main_thread(isolated):
    app = isolated(queues=["default", "other"], concurrency=1)
    for _ in range(2):
        assert app.call("where") == IN_MAIN_THREAD
        assert app.call("where_async") == [False, *IN_MAIN_THREAD[1:]]
    assert app.result(app.enqueue("where", queue="other"))[0] is False


def test_a_handler_uses_signals_and_leaves_neither_its_alarm_nor_its_sigterm_handler_behind(isolated):
    app = isolated(shutdown_timeout="10m")
    assert [app.call("use_signals") for _ in range(2)] == [0, 0]
    (pid,) = app.daemon.worker_pids()
    held = started(app, "hold")
    os.kill(pid, signal.SIGTERM)
    wait_until(lambda: app.daemon.ask("status")["workers"][0]["state"] == "draining")
    (app.daemon.directory / "released").touch()
    app.result(held)
    wait_gone([pid])
    assert app.notes("exit") == ["lifespan"]


def test_a_timeout_ends_every_kind_of_wait_and_the_worker_is_replaced(isolated, archived):
    handlers = {"wait": {"import": "handlers:wait", "timeout": "100ms"}, "where": "handlers:where"}
    app = isolated(handlers=handlers, middleware=["handlers:around"])
    workers = app.daemon.worker_pids()
    for how in WAITS:
        while how not in app.notes("finally"):  # on a busy machine the time may be up before the `try`
            task = archived(app.enqueue("wait", how))
            assert task.message.last_err.startswith("TimeoutError: timed out after 100ms")
        assert "handlers.py" in task.stack
    assert set(app.notes("middleware")) == {"timeout"}
    assert app.call("where") == IN_MAIN_THREAD
    wait_gone(workers)
    assert not {"worker died", "worker restart delayed"} & {
        line["event"] for line in app.daemon.log_records()
    }


@pytest.mark.parametrize("function", ["transfer", "transfer_async"])
def test_neither_the_next_task_nor_the_exit_commits_interrupted_work(isolated, archived, function):
    handlers = {"transfer": f"handlers:{function}", "balance": "handlers:balance"}
    app = isolated(handlers=handlers, lifespan="handlers:bank")
    while not app.notes("debit"):  # on a busy machine the time may be up before the debit
        task = archived(app.enqueue("transfer", timeout="200ms"))
        assert task.message.last_err.startswith("TimeoutError")
    assert (task.crashes, app.call("balance")) == (0, 100)


def test_a_timeout_at_the_end_of_a_task_never_hits_the_next(isolated, queue):
    app = isolated(handlers={"close": {"import": "handlers:nap", "timeout": "3ms"}, "nap": "handlers:nap"})
    pairs = [(app.enqueue("close", 0.002 + n / 10_000), app.enqueue("nap", 0.002)) for n in range(16)]
    queue.wait_finished()
    assert queue.ids(State.COMPLETED) >= {healthy.id for _, healthy in pairs}


def test_a_cancellation_interrupts_the_handler(isolated, archived):
    app = isolated()
    info = started(app, "wait", "sleep", max_retry=5)
    app.client.cancel(info.id)
    assert archived(info).message.last_err == "cancelled"
    assert app.notes("finally") == ["sleep"]


def test_a_lost_lease_interrupts_the_handler_and_leaves_the_task_to_its_new_owner(isolated, queue, redis):
    app = isolated(heartbeat_interval="200ms", recover_min_idle="1h")
    workers = app.daemon.worker_pids()
    info = started(app, "wait", "sleep")
    redis.xautoclaim(queue.keys.stream, GROUP, "another host", 0)
    assert app.call("where") == IN_MAIN_THREAD
    assert app.notes("finally") == ["sleep"]
    assert queue.places([info.id])[info.id] == ["stream"]
    wait_gone(workers)


def test_kill_grace_ends_a_handler_that_ignores_the_interruption(isolated, archived):
    app = isolated(kill_grace="200ms")
    workers = app.daemon.worker_pids()
    info = started(app, "stubborn", max_retry=5)
    app.client.cancel(info.id)
    assert archived(info).message.last_err == "cancelled"
    wait_gone(workers)
    assert app.call("where") == IN_MAIN_THREAD


def test_a_stop_interrupts_the_handler_and_requeues_its_task(isolated, queue):
    app = isolated(shutdown_timeout="100ms")
    info = started(app, "wait", "sleep")
    assert app.daemon.stop() == 0
    while not app.notes("finally"):  # a busy machine may miss the half second for the cleanup
        before = len(app.notes("start"))
        app.daemon.start()
        wait_until(lambda before=before: len(app.notes("start")) > before)
        assert app.daemon.stop() == 0
    assert queue.places([info.id]) == {info.id: ["stream"]}


@pytest.mark.parametrize("kind", ["hold", "block_loop"])
def test_stacks_show_the_handler_in_either_thread(isolated, kind):
    app = isolated()
    started(app, kind)
    wait_until(lambda: f"in {kind}" in str(app.daemon.ask("stacks")))


def test_a_crash_in_either_thread_is_kept_with_its_task(isolated, archived):
    app = isolated()
    for kind in ("crash", "crash_async"):
        task = archived(app.enqueue(kind))
        assert "crashed its worker" in task.message.last_err
        assert f"in {kind}\n" in task.stack
        assert "chronosd/worker/" not in task.stack
