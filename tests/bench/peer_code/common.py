"""What all peers' programs share: where the server is, the work, and the tally.

A program is called as ``<peer>.py enqueue N`` or ``<peer>.py worker CONCURRENCY``; it prints tasks/s after
enqueueing. It runs in a venv with the peer alone, so it imports nothing of chronosd.
"""

import logging
import mmap
import os
import sys
import time

PORT = int(os.environ["PEERS_PORT"])
URL = f"redis://127.0.0.1:{PORT}/0"
TASK = os.environ["PEERS_TASK"]
"""One of `TASKS` in peers.py."""
IS_EMPTY = TASK == "empty"
KEPT_S = 0 if IS_EMPTY else 3600

_LINES = range(10 if TASK == "lines" else 1)
_log = logging.getLogger("shop")
_marks = None


def arguments(i):
    return {"i": i, "customer": "x" * 60, "total": 19.9}


def work(i, customer, total):
    """The body of every task."""
    tick(i)
    if IS_EMPTY:
        return None
    for _ in _LINES:
        _log.info("order %d is confirmed, with a total of %.2f", i, total)
    return {"order": i, "status": "confirmed"}


def log_to_file():
    """Sends the tasks' lines to the worker's log file, as chronosd does by itself."""
    handler = logging.StreamHandler(sys.__stderr__)
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(name)s %(message)s"))
    _log.addHandler(handler)
    _log.setLevel(logging.INFO)
    _log.propagate = False


def tick(i):
    """Task ``i`` was run. One byte per task in a shared file: no lock, no other process's cell."""
    global _marks
    if _marks is None:
        with open(os.environ["PEERS_TALLY"], "r+b") as file:
            _marks = mmap.mmap(file.fileno(), 0)
    _marks[8 + i] = 1


def main(enqueue, worker, *, logs_itself=False):
    if sys.argv[1] == "enqueue":
        count = int(sys.argv[2])
        began = time.perf_counter()
        enqueue(count)
        print(f"{count / (time.perf_counter() - began):.0f}")
    else:
        if not logs_itself:
            log_to_file()
        worker(int(sys.argv[2]))


async def gathered(count, one, at_a_time=32):
    """Enqueues tasks one call each, so many calls at a time."""
    import asyncio

    todo = iter(range(count))

    async def calls():
        for i in todo:
            await one(i)

    await asyncio.gather(*(calls() for _ in range(at_a_time)))
