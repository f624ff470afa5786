"""A timeout ends the child process that an async handler awaits, and no other."""

import asyncio

import psutil
import pytest

from chronosd import TaskFailed
from chronosd.testing import run
from tests.support.daemons.running import Application
from tests.support.waiting import wait_until

HANDLERS = """
    import asyncio, contextlib, pathlib
    from subprocess import PIPE

    children = {}

    async def start(name, trap):
        script = f"trap '{trap}' TERM; sleep 600 & echo $$ $! > {name}; echo; while :; do wait; sleep 1; done"
        children[name] = await asyncio.create_subprocess_exec("sh", "-c", script, stdout=PIPE)
        await children[name].stdout.readline()
        return children[name]

    async def start_helper(task):
        await start("earlier", "exit")

    async def convert(task):
        probed = await start("probed", "exit")
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(probed.wait(), 0.01)
        await start("unawaited", "exit")
        polite, stubborn = await start("polite", "touch terminated; exit"), await start("stubborn", ":")
        pathlib.Path("ready").touch()
        async with asyncio.TaskGroup() as group:
            group.create_task(polite.communicate())
            group.create_task(children["earlier"].wait())
            await stubborn.wait()
"""


def is_running(pid):
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def test_a_stopped_handler_s_awaited_children_end_before_its_attempt_does(daemon, client):
    kinds = {kind: f"handlers:{kind}" for kind in ("start_helper", "convert")}
    one = daemon(handlers=HANDLERS, config={"handlers": kinds, "workers": 1, "kill_grace": "10m"}).start()
    app = Application(one, client)
    app.call("start_helper", {})
    task = app.enqueue("convert", {})
    wait_until((one.directory / "ready").exists)
    client.cancel(task.id)
    wait_until(lambda: client.status(task).done)
    running = {
        name: [is_running(int(pid)) for pid in (one.directory / name).read_text().split()]
        for name in ("polite", "stubborn", "earlier", "probed", "unawaited")
    }
    assert [name for name, states in running.items() if any(states)] == ["earlier", "probed", "unawaited"]
    assert (one.directory / "terminated").exists(), "SIGTERM comes first"


def test_the_timeout_of_a_task_ends_its_child(daemon, client):
    handlers = """
        import asyncio, pathlib

        async def convert(task):
            child = await asyncio.create_subprocess_exec("sleep", "600")
            pathlib.Path("pid").write_text(str(child.pid))
            await child.wait()
    """
    one = daemon(handlers=handlers, config={"handlers": {"convert": "handlers:convert"}}).start()
    with pytest.raises(TaskFailed, match="timed out"):
        Application(one, client).result(client.enqueue("convert", {}, timeout=1, max_retry=0, retention="1h"))
    assert not is_running(int((one.directory / "pid").read_text()))


def test_the_handler_s_own_time_limit_ends_its_child_in_an_inline_test():
    pids = []

    async def convert(task):
        child = await asyncio.create_subprocess_exec("sleep", "600")
        pids.append(child.pid)
        await asyncio.wait_for(child.wait(), 0.01)

    assert "TimeoutError" in run(convert).error
    assert not is_running(pids[0])
