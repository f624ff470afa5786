"""A worker warns if a task changes the working directory of the others."""

import pytest

from tests.support.daemons.running import Application

WARNING = "working directory changed for all tasks of this worker"
HANDLERS = """
    import contextlib, os

    @contextlib.asynccontextmanager
    async def lifespan():
        os.mkdir(folder := f"data{os.getpid()}")
        os.chdir(folder)
        yield

    def move(task):
        os.mkdir(task.args)
        os.chdir(task.args)

    def deploy(task):
        os.rename(folder := os.getcwd(), f"{folder}-old")
        if task.args == "delete":
            os.rmdir(f"{folder}-old")
"""


@pytest.fixture
def start(daemon, client):
    def start(**keys):
        kinds = {kind: f"handlers:{kind}" for kind in ("move", "deploy")}
        config = {"handlers": kinds, "lifespan": "handlers:lifespan", **keys}
        return Application(daemon(handlers=HANDLERS, config=config).start(), client)

    return start


@pytest.mark.parametrize("concurrency", [2, "auto"])
def test_a_worker_warns_once(start, concurrency):
    app = start(concurrency=concurrency)
    app.call("move", "ada")
    assert app.wait_logged(WARNING)["directory"].endswith("/ada")
    app.call("move", "bob")
    assert app.daemon.stop() == 0
    assert len(app.daemon.log_records(WARNING)) == 1


def test_a_change_just_before_the_stop_is_noticed(start):
    app = start()
    app.call("move", "ada")
    assert app.daemon.stop() == 0
    assert len(app.daemon.log_records(WARNING)) == 1


@pytest.mark.parametrize(
    ("keys", "kind", "args"),
    [
        ({"concurrency": 1}, "move", "ada"),
        ({"pools": {"alone": {"queues": ["default"], "concurrency": 1}}}, "move", "ada"),
        ({"recycle": {"max_tasks": 1}}, "move", "ada"),
        ({}, "deploy", "rename"),
        ({}, "deploy", "delete"),
    ],
)
def test_a_lone_task_the_lifespan_and_a_deployment_cause_no_warning(start, keys, kind, args):
    app = start(**keys)
    app.call(kind, args)
    assert app.daemon.stop() == 0
    assert app.daemon.log_records(WARNING) == []
