"""Two faults at once: a task holds the GIL while the server is frozen. Its neighbours are not archived."""

import pytest

from chronosd import Client, State
from tests.support.processes import paused
from tests.support.waiting import LONG_S, wait_until

HANDLERS = """
    import asyncio, ctypes, os, time

    def hold_gil(task):
        open(task.id, "w").close()
        while not os.path.exists("frozen"):
            time.sleep(0.01)
        ctypes.PyDLL(None).sleep(0 if os.path.exists("released") else task.args)
        open("released", "w").close()

    def in_thread(task):
        open(task.id, "w").close()
        while not os.path.exists("released"):
            time.sleep(0.01)
        task.step("needs the server", time.sleep, 0.7)

    async def on_loop(task):
        open(task.id, "w").close()
        while not os.path.exists("released"):
            await asyncio.sleep(0.01)
        await task.step("needs the server", asyncio.sleep, 0.7)
"""
NEIGHBOURS = ("in_thread", "on_loop")


@pytest.mark.parametrize(
    ("held_s", "neighbours"),
    [
        pytest.param(8, ("in_thread", "in_thread"), id="threads", marks=pytest.mark.slow(in_gate=True)),
        pytest.param(8, NEIGHBOURS, id="mixed", marks=pytest.mark.slow),
        pytest.param(600, NEIGHBOURS, id="killed", marks=pytest.mark.slow),
    ],
)
def test_neighbours_keep_their_last_attempt(held_s, neighbours, daemon, fresh_server, namespace):
    handlers = {kind: {"import": f"handlers:{kind}", "timeout": "6s"} for kind in NEIGHBOURS}
    config = {
        "handlers": handlers | {"hold_gil": "handlers:hold_gil"},
        "concurrency": 4,
        "kill_grace": "500ms",
    }
    one = daemon(handlers=HANDLERS, config=config, redis_url=fresh_server.url).start()
    with Client(fresh_server.url, namespace=namespace, timeout=LONG_S) as client:
        options = {"max_retry": 0, "retention": "1h"}
        holder, *tasks = client.enqueue_many(
            [("hold_gil", held_s, options), *((kind, None, options) for kind in neighbours)]
        )
        wait_until(lambda: all((one.directory / task.id).exists() for task in (holder, *tasks)))
        with paused(fresh_server.pid):
            (one.directory / "frozen").touch()
            wait_until(lambda: (one.directory / "released").exists() or one.log_records("worker died"))
        (one.directory / "released").touch()

        wait_until(
            lambda: all(client.status(task).state in (State.COMPLETED, State.ARCHIVED) for task in tasks)
        )
        assert [client.status(task).state for task in tasks] == [State.COMPLETED] * 2, one.log_tail()
