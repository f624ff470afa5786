"""Handlers that compute, and that wait for each other in one process. Each import has its own state."""

import multiprocessing
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ProcessPoolExecutor

from tests.support.apps.ledger import Ledger

# Use one CPU, because the limits of `concurrency: auto` depend on the number of CPUs.
_cpus = sorted(os.sched_getaffinity(0))
os.sched_setaffinity(0, [_cpus[os.getpid() % len(_cpus)]])

SPINNING_CHILD = f"import os\nwhile os.getppid() == {os.getpid()}: pass"

ledger = Ledger.of_environment()
released = threading.Event()
_arrived = []


def brief(task):
    with ledger.run(task.id):
        pass


async def async_brief(task):
    brief(task)


def computes(task):
    with ledger.run(task.id):
        until = time.thread_time() + task.args
        while time.thread_time() < until:
            sum(range(1000))


def downloads(task):
    time.sleep(1)
    computes(task)


def resumes(task):
    for number in range(2):
        task.sleep(f"nap {number}", 1)
    computes(task)


def in_pool(task):
    context = multiprocessing.get_context("forkserver")
    with ledger.run(task.id), ProcessPoolExecutor(1, context) as pool:
        pool.submit(exec, f"import time\nwhile time.process_time() < {task.args}: pass").result()


def in_child(task):
    with ledger.run(task.id):
        source = f"import time\nwhile time.process_time() < {task.args}: pass"
        subprocess.run([sys.executable, "-S", "-c", source], check=True)


def spins(task):
    with ledger.run(task.id):
        while not released.is_set():
            pass


def spins_in_child(task):
    with subprocess.Popen([sys.executable, "-S", "-c", SPINNING_CHILD]) as child, ledger.run(task.id):
        released.wait()
        child.kill()


def releases(task):
    with ledger.run(task.id):
        released.set()


def _arrive(task):
    _arrived.append(task.id)
    if len(_arrived) >= task.args:
        released.set()


def blocks_for(task):
    _arrive(task)
    with ledger.run(task.id):
        released.wait()


def polls_for(task):
    _arrive(task)
    with ledger.run(task.id):
        while not released.is_set():
            time.sleep(0.001)


def spins_for(task):
    _arrive(task)
    spins(task)
