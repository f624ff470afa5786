"""Threads that async handlers use belong to their tasks."""

import pytest

from chronosd import TaskFailed


def test_every_running_task_can_have_a_thread(application):
    app = application("threads", concurrency=50)
    app.daemon.start()
    assert sorted(map(app.result, app.backlog(["meet"], 50))) == list(range(50))


def test_a_call_that_outlives_the_timeout_ends_like_a_stuck_sync_handler(application):
    app = application("threads", timeout="1s", kill_grace="200ms")
    app.daemon.start()
    with pytest.raises(TaskFailed, match="ran past its timeout, so its worker was killed"):
        app.call("hang")


def test_a_task_is_not_retried_while_its_call_runs(application):
    app = application("threads", timeout="1s", kill_grace="100s", retry={"base": "10ms", "cap": "10ms"})
    app.daemon.start()
    info = app.enqueue("hang", max_retry=1)
    app.wait_logged("handler still running after it was cancelled")
    (app.daemon.directory / "released").touch()
    app.result(info)
    assert [entry.what for entry in app.daemon.ledger.entries()] == ["start", "end"] * 2


def test_calls_that_handlers_give_up_on_leave_room_for_others(application):
    app = application("threads", concurrency=2)
    app.daemon.start()
    assert set(map(app.result, app.backlog(["give_up"], 50))) == set(app.daemon.worker_pids())


def test_a_worker_is_recycled_if_such_a_call_outlives_the_timeout(application):
    app = application("threads", timeout="1s", kill_grace="200ms")
    app.daemon.start()
    pid = app.call("give_up")
    assert "(give_up) runs past its timeout" in app.wait_logged("replacing worker")["why"]
    app.daemon.wait_workers(1, without=[pid])


def test_a_wrapper_runs_in_a_thread_if_it_runs_the_coroutine_itself(application):
    app = application("threads")
    app.daemon.start()
    on_the_loop = {"run": False, "asgiref": False, "coroutine": True, "future": True}
    for _ in range(2):
        assert {name: app.call(f"with_{name}") for name in on_the_loop} == on_the_loop
    assert len(app.notes("wrapper")) == 2
