"""A kill that cuts a stop short, as by ``docker stop``, uses no retry and counts as no crash."""

import shutil
import signal

import pytest

from chronosd.broker.keys import GROUP
from chronosd.task import State
from tests.support.waiting import wait_until

HANDLERS = """
    import asyncio
    import time
    from pathlib import Path

    async def waits(task):
        Path("started").touch()
        while not Path("go").exists():
            await asyncio.sleep(0.02)
        return task.retried

    async def blocks(task):
        await asyncio.sleep(0.05)
        Path("started").touch()
        while not Path("go").exists():
            time.sleep(0.02)
        return task.retried
"""
CONFIG = {
    "handlers": {"waits": "handlers:waits", "blocks": "handlers:blocks"},
    "shutdown_timeout": "1h",
    "recover_min_idle": "2s",
    "recover_interval": "100ms",
    "heartbeat_interval": "400ms",
}


@pytest.mark.parametrize(("kind", "is_new_container"), [("waits", True), ("blocks", False)])
def test_a_kill_during_a_stop_is_no_crash(daemon, client, queue, kind, is_new_container):
    one = daemon(handlers=HANDLERS, config=CONFIG).start()
    task = client.enqueue(kind, max_retry=0, retention="1h")
    stream = queue.keys.stream
    wait_until((one.directory / "started").exists)
    queue.wait_marked([task.id])
    one.send(signal.SIGTERM)
    wait_until(lambda: not queue.redis.xpending_range(stream, GROUP, "-", "+", 1)[0]["times_delivered"])
    one.kill()
    if is_new_container:
        shutil.rmtree(one.runtime_dir)
    (one.directory / "go").touch()
    one.start()
    wait_until(lambda: client.status(task).state in (State.COMPLETED, State.ARCHIVED))
    assert client.result(task) == 0
