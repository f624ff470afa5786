"""Recorded CPU samples of real threads, for the tests of `concurrency: auto`.

To record them again, run this on an idle host::

    python -m tests.support.rigs.cpu_samples
"""

import hashlib
import json
import os
import sqlite3
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

from chronosd.worker.auto.cpu_budget import Sample, Usage
from chronosd.worker.auto.sampler import Sampler
from tests.support.paths import DATA

FILE = DATA / "cpu_samples.jsonl"


def python(over):
    while not over.is_set():
        sum(range(1000))


def native(over):
    data = bytes(4 << 20)
    while not over.is_set():
        hashlib.sha256(data)


def sqlite(over):
    """A workload that releases the GIL at each statement, so it wakes as often as a thread that polls."""
    with closing(sqlite3.connect(":memory:")) as connection:
        while not over.is_set():
            connection.execute("select 1").fetchall()


def thread_pool(over):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(native, over)


@contextmanager
def process(source="while True: pass"):
    with subprocess.Popen([sys.executable, "-S", "-c", source]) as started:
        try:
            yield
        finally:
            started.kill()


def child(over):
    with process():
        over.wait()


def sleeping_child(over):
    with process("import time; time.sleep(600)"):
        over.wait()


def blocked(over):
    over.wait()


def polling(over):
    while not over.wait(0.001):
        sum(range(2000))


class ThreadRun:
    """Stands in for a `Run`, with only the attributes that the sampler reads."""

    def __init__(self, thread):
        self.thread, self.thread_began_s, self.started_ns = thread, 0.0, time.monotonic_ns()


@contextmanager
def sampling(works, *, is_in_process=False, root="/proc"):
    """Runs each function in a thread, as a task, and yields a function that takes a CPU sample.

    The sample's ``tasks`` are keyed by the index in ``works``.
    """
    over, threads = threading.Event(), []
    sampler = Sampler(threads, is_in_process=is_in_process, root=root)
    runs = [ThreadRun(number + 1) for number in range(len(works))]

    def take():
        sample = sampler.sample(runs)
        return sample._replace(tasks={index: sample.tasks[run] for index, run in enumerate(runs)})

    try:
        for work in works:
            threads.append(threading.Thread(target=work, args=(over,)))
            threads[-1].start()
        yield take
    finally:
        over.set()
        for thread in threads:
            thread.join()


def recorded(name, host="idle"):
    """Returns the recorded samples of a scenario on a kind of host, which cover three seconds."""
    rows = [row[2:] for row in map(json.loads, FILE.read_text().splitlines()) if row[:2] == [name, host]]
    assert rows
    return [Sample(*row[:-1], {index: Usage(*usage) for index, usage in enumerate(row[-1])}) for row in rows]


def _record(name, host, works):
    with ExitStack() as stack:
        for _ in range(4 * os.cpu_count() if host == "crowded" else 0):
            stack.enter_context(process())
        take = stack.enter_context(sampling(works, root="/nonexistent" if host == "no-proc" else "/proc"))
        for pause_s in (0.03, 0.03, 0.06, 0.12, 0.25, *[0.5] * 5):
            time.sleep(pause_s)
            *figures, tasks = take()
            usages = [[round(figure, 5) for figure in usage] for usage in tasks.values()]
            yield json.dumps([name, host, *(round(figure, 5) for figure in figures), usages]) + "\n"


if __name__ == "__main__":
    pairs = (python, native, sqlite, thread_pool, child, sleeping_child, blocked, polling)
    scenarios = {work.__name__: [work] * 2 for work in pairs}
    scenarios |= {
        "mixed": [python, blocked, polling],
        "many_python": [python] * 8,
        "many_blocked": [blocked] * 8,
    }
    with FILE.open("w") as file:
        for name, works in scenarios.items():
            for host in ("idle", "crowded", *(["no-proc"] if name in ("python", "blocked") else [])):
                file.writelines(_record(name, host, works))
