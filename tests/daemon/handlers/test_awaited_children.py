"""A timeout ends the child process that an async handler awaits, and no other."""

import asyncio
import contextlib
from subprocess import PIPE

import psutil
import pytest

from chronosd import TaskFailed
from chronosd.testing import run, run_async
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
        read = await start("read", "exit")
        pathlib.Path("ready").touch()
        async with asyncio.TaskGroup() as group:
            group.create_task(polite.communicate())
            group.create_task(children["earlier"].wait())
            group.create_task(read.stdout.readline())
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
        for name in ("polite", "stubborn", "read", "earlier", "probed", "unawaited")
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


async def lines_of(child):
    return [line async for line in child.stdout]


async def in_a_group(children):
    async with asyncio.TaskGroup() as group:
        for child in children:
            group.create_task(child.wait())


async def with_a_reader_of_errors(child):
    errors = asyncio.create_task(child.stderr.read())
    try:
        await child.stdout.read()
    finally:
        errors.cancel()
        await asyncio.wait([errors])


async def writing(child):
    child.stdin.write(bytes(1_000_000))
    await child.stdin.drain()


@pytest.fixture
def start():
    """Returns a function that starts a child, and adds it to its attribute ``pids``."""

    async def start():
        child = await asyncio.create_subprocess_exec("sleep", "600", stdin=PIPE, stdout=PIPE, stderr=PIPE)
        start.pids.append(child.pid)
        return child

    start.pids = []
    return start


@pytest.mark.parametrize(
    ("count", "wait"),
    [
        (1, lambda children: children[0].wait()),
        (1, lambda children: children[0].stdout.read()),
        (1, lambda children: children[0].stderr.readexactly(1)),
        (1, lambda children: lines_of(children[0])),
        (1, lambda children: writing(children[0])),
        (1, lambda children: with_a_reader_of_errors(children[0])),
        (3, lambda children: asyncio.gather(*(child.communicate() for child in children))),
        (3, lambda children: asyncio.gather(*map(lines_of, children), return_exceptions=True)),
        (3, lambda children: asyncio.gather(in_a_group(children), asyncio.sleep(600))),
        (3, in_a_group),
    ],
    ids=["wait", "read", "stderr", "lines", "drain", "both", "gather", "gather all", "nested", "group"],
)
def test_the_handler_s_own_time_limit_ends_its_children_in_an_inline_test(start, count, wait):
    async def convert(task):
        children = [await start() for _ in range(count)]
        await asyncio.wait_for(wait(children), 0.01)

    assert "TimeoutError" in run(convert).error
    assert list(map(is_running, start.pids)) == [False] * count


def test_a_timeout_between_two_reads_ends_the_child():
    children = []

    async def upload(task):
        children.append(
            await asyncio.create_subprocess_exec("sh", "-c", "echo a; exec sleep 600", stdout=PIPE)
        )
        await children[0].stdout.read(1)
        await asyncio.wait_for(asyncio.sleep(600), 0.01)

    assert "TimeoutError" in run(upload).error
    assert not is_running(children[0].pid)


def test_siblings_in_gather_end_at_their_own_limits(start):
    async def convert(task):
        children = {await start(): limit for limit in (0.01, 0.01, 0.1)}
        await asyncio.gather(*(asyncio.wait_for(child.wait(), limit) for child, limit in children.items()))

    async def main():
        assert "TimeoutError" in (await run_async(convert)).error
        await asyncio.to_thread(wait_until, lambda: not any(map(psutil.pid_exists, start.pids)))

    asyncio.run(main())


def test_an_unrelated_timeout_spares_the_children_that_the_handler_has_stopped_waiting_for(start):
    helpers = []

    async def call(task):
        helpers.extend([probed := await start(), watched := await start()])
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(probed.stdout.readline(), 0.01)
        watching = asyncio.create_task(watched.wait())
        await asyncio.wait([watching], timeout=0.01)
        watching.cancel()
        await asyncio.gather(watching, return_exceptions=True)
        await asyncio.wait_for(asyncio.sleep(600), 0.01)

    async def main():
        assert "TimeoutError" in (await run_async(call)).error
        running = list(map(is_running, start.pids))
        for helper in helpers:
            helper.kill()
            await helper.communicate()
        return running

    assert asyncio.run(main()) == [True, True]
