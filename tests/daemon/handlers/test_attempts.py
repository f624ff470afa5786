"""What a handler is told about its attempts."""

import re
from collections.abc import Callable

from chronosd import Client
from tests.support.daemons.daemon import Daemon
from tests.support.waiting import LONG_S, wait_until

POSTPONING = """
import os
from chronosd import RetryIn

def note(task):
    with open(os.environ["ATTEMPTS"], "a") as file:
        print(task.attempt, task.retried, file=file, flush=True)

async def free(task):
    note(task)
    if task.attempt < 3:
        raise RetryIn("100ms", charge=False)
"""


def test_starts_that_cost_no_retry_are_counted_as_attempts(
    daemon: Callable[..., Daemon], tmp_path: object
) -> None:
    # `if task.attempt == 1: raise RetryIn(..., charge=False)` went round for ever.
    seen = f"{tmp_path}/attempts"
    config = {"handlers": {"free": "handlers:free"}}
    one = daemon(handlers=POSTPONING, env={"ATTEMPTS": seen}, config=config)
    one.start()
    with Client(one.redis_url, namespace=one.namespace, timeout=LONG_S) as client:
        client.enqueue("free", {})
    lines: list[str] = []

    def is_over() -> bool:
        try:
            with open(seen) as file:
                lines[:] = re.findall(r"\d+ \d+", file.read())
        except FileNotFoundError:
            return False
        return len(lines) >= 3

    wait_until(is_over)
    assert lines == ["1 0", "2 0", "3 0"]


def test_the_first_cursor_on_a_new_server_reaches_the_retry(daemon, fresh_server):
    source = """
        async def resume(task):
            if task.attempt == 1:
                task.cursor = 5
                raise ValueError
            return task.cursor
    """
    config = {"handlers": {"resume": "handlers:resume"}, "retry": {"base": "10ms", "cap": "10ms"}}
    one = daemon(handlers=source, config=config, redis_url=fresh_server.url).start()
    with Client(fresh_server.url, namespace=one.namespace, timeout=LONG_S) as client:
        assert client.result(client.enqueue("resume", retention="1h"), timeout=LONG_S) == 5
