"""Shows that a new task wakes an idle worker, without measuring how fast the machine is."""

import time

from chronosd.worker.blocking import BLOCK_S
from tests.support.servers.monitor import Monitor
from tests.support.waiting import wait_until


def wait_for_wakeup(redis_url, ledger, enqueue):
    """Enqueues tasks until three in a row start before the only worker's blocking read could time out.

    A worker that finds tasks only between its reads never achieves that, although a timer may wake it once. A
    busy machine needs more tries. ``enqueue`` returns the id of a task that writes to the ledger.
    """

    def interrupts_a_read():
        not_begun_at = _next_blocking_read(redis_url)
        task_id = enqueue()
        start, *_ = wait_until(lambda: [entry for entry in ledger.entries("start") if entry.id == task_id])
        return start.at_ns / 1e9 < not_begun_at + BLOCK_S / 2

    wait_until(
        lambda: all(interrupts_a_read() for _ in range(3)), what="tasks that start during a blocking read"
    )


def _next_blocking_read(redis_url):
    """Waits for the next blocking read. Returns a monotonic time shortly before it has begun."""
    not_begun_at = time.monotonic()

    def has_begun():
        nonlocal not_begun_at
        now = time.monotonic()
        if any(words[0] == "XREADGROUP" and "BLOCK" in words for words in seen.so_far()):
            return True
        not_begun_at = now
        return False

    with Monitor(redis_url.removeprefix("unix://")) as seen:
        wait_until(has_begun, what="a blocking read")
    return not_begun_at
