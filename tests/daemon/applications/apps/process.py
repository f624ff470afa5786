"""What ordinary code assumes about its process."""

import asyncio
import atexit
import ctypes
import logging
import multiprocessing
import os
import subprocess
import sys
import tempfile
import threading
import time
import weakref
from concurrent.futures import ProcessPoolExecutor

from tests.support.apps.ledger import Ledger

ledger = Ledger.of_environment()
FORK = multiprocessing.get_context("fork")
POOL = ProcessPoolExecutor(1, FORK)
KEPT = []


def _note(text):
    ledger.write("exit", "-", note=text)


atexit.register(_note, "atexit")


def signal_child(task):
    child = FORK.Process(target=time.sleep, args=(60,), daemon=True)
    child.start()
    os.kill(child.pid, task.args)
    child.join(20)
    return child.exitcode


async def signal_child_async(task):
    return signal_child(task)


def use_pool(task):
    with multiprocessing.get_context(task.args).Pool(1) as pool:  # ends with terminate()
        return pool.map(abs, [-1, -2])


def exit_from_fork(task):
    if not (pid := os.fork()):
        logging.warning("in the child")
        sys.exit(task.args)
    return [pid, os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])]


async def terminate_program(task):
    program = await asyncio.create_subprocess_exec("sleep", "60")
    program.terminate()
    return await program.wait()


def print_lines(task):
    print("from Python")
    ctypes.CDLL(None).puts(b"from C")


def pool_pid(task):
    return POOL.submit(os.getpid).result()


def _after_main():
    threading.main_thread().join()
    time.sleep(0.05)
    _note("thread")


def leave_things(task):
    threading.Thread(target=_after_main).start()
    KEPT.append(tempfile.TemporaryDirectory(dir=".", prefix="scratch"))
    weakref.finalize(ledger, _note, "finalize")
    KEPT.append(open("unflushed", "w"))  # noqa: SIM115
    KEPT[-1].write("written")


async def leave_coroutines(task):
    async def background():
        try:
            await asyncio.Event().wait()
        finally:
            _note("background task")

    async def generator():
        try:
            yield
        finally:
            _note("generator")

    KEPT.extend([asyncio.create_task(background()), generator()])
    await anext(KEPT[-1])


def hang_at_exit(task):
    threading.Thread(target=time.sleep, args=(600,), name="endless").start()
    atexit.register(time.sleep, 600)
    atexit.register(_note, "despite the thread")
    return pool_pid(task)


async def wait_in_thread(task):
    await asyncio.to_thread(lambda: (ledger.write("start", task.id), time.sleep(600)))


def run_for_ever(task):
    with subprocess.Popen(["sleep", "600"]) as program:
        ledger.write("program", task.id, note=str(program.pid))
