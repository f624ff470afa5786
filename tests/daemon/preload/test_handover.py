"""A worker that has started its ``max_tasks`` hands its place over to a successor."""

import itertools
import json

import psutil
import pytest

from tests.support.processes import wait_gone
from tests.support.waiting import wait_until


def most_at_once(ledger):
    return max(itertools.accumulate({"start": 1, "end": -1}.get(entry.what, 0) for entry in ledger.entries()))


def hold(app, until):
    task = app.enqueue("count", {"until": until})
    wait_until(lambda: task.id in app.daemon.ledger.starts())
    return task


def wait_for_successor(one):
    wait_until(lambda: [worker["phase"] for worker in one.ask("status")["coming"]] == ["ready"])


@pytest.mark.slow
def test_a_process_for_each_task_leaves_nothing_behind(preloaded, queue):
    app = preloaded(workers=2, recycle={"max_tasks": 1}, log={"format": "json"}, recover_min_idle="1h")
    one = app.daemon.start()
    wait_until(lambda: one.ask("status")["tracking"]["asleep"], what="the last connection")
    processes = [psutil.Process(pid) for pid in (one.pid, app.template())]
    descriptors = sum(process.num_fds() for process in processes)
    app.client.enqueue_many([("sync", {})] * 60)
    wait_until(lambda: one.ask("status")["recycled"] == {"recycle": 60})
    assert len({entry.pid for entry in one.ledger.entries("end")}) == 60
    assert most_at_once(one.ledger) <= 2
    wait_until(lambda: len(list(one.runtime_dir.glob("*/*.board"))) == 2)
    wait_until(lambda: sum(process.num_fds() for process in processes) <= descriptors + 2)
    assert len(queue.owners()) <= 3
    assert sum(line["event"].startswith(("worker", "replacing")) for line in one.log_records()) < 20


@pytest.mark.parametrize("preload", [True, False])
def test_the_successor_starts_during_the_last_tasks_and_gets_their_slots_one_by_one(preloaded, preload):
    app = preloaded(preload=preload, concurrency=2, recycle={"max_tasks": 4})
    one = app.daemon.start()
    app.call("probe")
    app.call("probe")
    hold(app, "first")
    hold(app, "second")
    waiting = [app.enqueue("count", {"until": "rest"}) for _ in range(2)]
    wait_for_successor(one)
    app.touch("first")
    wait_until(lambda: len(one.ledger.starts()) == 3)
    app.touch("second")
    wait_until(lambda: len(one.ledger.starts()) == 4)
    app.touch("rest")
    for task in waiting:
        app.result(task)
    assert most_at_once(one.ledger) == 2


def test_long_tasks_of_replaced_workers_do_not_stop_the_queue(preloaded):
    app = preloaded(recycle={"max_tasks": 3})
    app.daemon.start()
    for _ in range(2):
        hold(app, "never")
        app.call("probe")
        app.call("probe")
    assert [app.result(task) for task in app.backlog(["probe"], 7)] == [1] * 7


def test_a_place_that_waits_for_three_spent_workers_is_logged_and_goes_on_after_one(preloaded):
    app = preloaded(recycle={"max_tasks": 4})
    app.daemon.start()
    for until in ("go", "never", "never"):
        hold(app, until)
        for _ in range(3):
            app.call("probe")
    assert app.wait_logged("recycling waits for running tasks")["idle_slots"] == 1
    app.touch("go")
    assert app.call("probe") == 1


@pytest.mark.parametrize("command", ["reload", "restart"])
def test_a_waiting_successor_does_not_bring_the_old_code_back(preloaded, command):
    app = preloaded(workers=2, recycle={"max_tasks": 1})
    one = app.daemon.start()
    template = app.template()
    hold(app, "go")
    wait_for_successor(one)
    app.write("def probe(task): return 2")
    app.backlog(["probe"], 15)
    assert one.ask(command, wait=True)["ok"]
    app.touch("go")
    app.template(other_than=template)
    assert [app.result(task) for task in app.backlog(["probe"], 4)] == [2] * 4


def test_a_waiting_successor_exits_its_lifespan_at_a_reload_and_at_a_stop(preloaded):
    source = """
        import atexit, contextlib
        atexit.register(ledger.write, "atexit", "-")
        def probe(task): return 1

        @contextlib.asynccontextmanager
        async def lifespan():
            yield
            ledger.write("left", "-")
    """
    app = preloaded(source, recycle={"max_tasks": 1}, lifespan="handlers:lifespan")
    one = app.daemon.start()
    for command in ("reload", "stop"):
        hold(app, "go")
        wait_for_successor(one)
        (successor,) = one.ask("status")["coming"]
        assert one.ask(command, **({"wait": True} if command == "reload" else {}))["ok"]
        wait_gone([successor["pid"]])
        said = [entry.what for entry in one.ledger.entries() if entry.pid == successor["pid"]]
        assert said == ["left", "atexit"]
    app.touch("go")
    assert one.wait() == 0


def test_a_place_whose_successor_cannot_load_is_not_ready_until_one_can(preloaded):
    source = "assert not os.path.exists('down'), 'no database'\ndef probe(task): return 1"
    app = preloaded(source, preload=False, recycle={"max_tasks": 1})
    one = app.daemon.start()
    assert "preload: true" in json.loads(one.run_command("check", "--json").stdout)["meaning"]["recycling"]
    app.touch("down")
    assert app.call("probe") == 1
    assert "no database" in app.wait_logged("cannot replace worker")["error"]
    assert one.ask("status")["ready"] == 0
    (one.directory / "down").unlink()
    assert app.call("probe") == 1
