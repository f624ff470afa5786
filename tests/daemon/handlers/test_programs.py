"""Programs that handlers start."""

from collections.abc import Callable

import pytest

from chronosd import Client
from tests.support.daemons.daemon import Daemon
from tests.support.waiting import LONG_S

HANDLERS = """
    import asyncio
    import os
    import subprocess

    STATUS = ["cat", "/proc/self/status"]

    def started(task):
        return subprocess.run(STATUS, capture_output=True, text=True, check=True).stdout

    def opened(task):
        return os.popen(" ".join(STATUS)).read()

    async def awaited(task):
        child = await asyncio.create_subprocess_exec(*STATUS, stdout=asyncio.subprocess.PIPE)
        return (await child.communicate())[0].decode()
"""


@pytest.mark.parametrize("kind", ["started", "opened", "awaited"])
def test_a_program_that_a_handler_starts_can_be_interrupted(
    daemon: Callable[..., Daemon], client: Client, kind: str
) -> None:
    """Workers ignored SIGINT, SIGHUP and others, and what is ignored stays so in a program that is started:
    ``timeout -s INT``, or a server that reads its configuration again on SIGHUP, did nothing."""
    daemon(handlers=HANDLERS, config={"handlers": {kind: f"handlers:{kind}"}}).start()
    status = client.result(client.enqueue(kind, retention="1m"), timeout=LONG_S)
    masks = dict(line.split(":\t", 1) for line in status.splitlines())
    assert int(masks["SigBlk"], 16) == 0
    assert int(masks["SigIgn"], 16) & (1 << 31) - 1 == 0  # higher ones are the C library's own
