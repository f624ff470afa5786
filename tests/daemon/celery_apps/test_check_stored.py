"""`chronosd check --stored` with Celery's tasks."""

import json

import pytest


@pytest.mark.slow(in_gate=True)
def test_a_call_is_checked_as_delay_checks_it_and_a_pickle_is_not_loaded(project):
    daemon = project(workers=1)
    daemon.script("""
        add.delay(1, 2)
        app.send_task(add.name, [1, 2, 3])
        app.send_task(add.name, [1, 2, 3], serializer="pickle")
        app.send_task("removed")
        found = None
    """)
    done = daemon.run_command("check", "--stored", "--json")
    report = json.loads(done.stdout)
    found = {misfit["problem"].partition(" (")[0]: misfit["counts"] for misfit in report["misfits"]}
    assert found == {
        problem: {"unfinished task": 1} for problem in ("rejects its arguments", "has no handler")
    }
    assert "under handlers" not in done.stdout, "that key cannot list a task of Celery"
    assert (done.returncode, report["unchecked"]) == (1, {"celery": 1})


MODEL = """
import pydantic

class Order(pydantic.BaseModel):
    id: int
    price: int

@app.task(name="bill", pydantic=True)
def bill(order: Order): ...
"""


@pytest.mark.slow(in_gate=True)
def test_a_task_that_validates_models_is_named_as_not_checked(project):
    daemon = project(workers=1, more=MODEL)
    daemon.script("""
        app.send_task("bill", [{"id": 1}])
        found = None
    """)
    assert (
        "pydantic=True, or have later tasks: kind 'bill' (1)"
        in daemon.run_command("check", "--stored").stdout
    )


@pytest.mark.slow
def test_a_reload_checks_an_application_that_gevent_has_patched(project):
    daemon = project(workers=1, worker_pool="gevent").start()
    daemon.script("""
        app.send_task("removed", countdown=3600)
        found = None
    """)
    assert "kind 'removed' has no handler" in daemon.run_command("reload").stderr
