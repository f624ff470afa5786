"""Handlers that need the main thread, or are interrupted in it."""

import asyncio
import atexit
import ctypes
import itertools
import logging
import os
import re
import signal
import socket
import sqlite3
import subprocess
import threading
import time
from contextlib import asynccontextmanager
from contextvars import ContextVar

from chronosd import Interrupted
from tests.support.apps.ledger import Ledger

ledger = Ledger.of_environment()
USER = ContextVar("user")
USER.set("import")


@asynccontextmanager
async def lifespan():
    USER.set(f"{USER.get()}, lifespan")
    yield "state"
    ledger.write("exit", "-", note="lifespan")


def around(task, call_next):
    try:
        return call_next(task)
    except Interrupted as error:
        ledger.write("middleware", task.id, note=str(error))
        raise


def where(task):
    seen = USER.get()
    USER.set(task.id)
    return [threading.current_thread() is threading.main_thread(), seen, task.state]


async def where_async(task):
    return where(task)


def _ring(*_):
    raise TimeoutError


def use_signals(task):
    left = signal.alarm(0)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    signal.signal(signal.SIGALRM, _ring)
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.01)
        time.sleep(600)
    except TimeoutError:
        signal.alarm(600)
    return left


def _receive(task):
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.recv(1)


def _compute(task):
    while True:
        pass


def _step(task):
    for number in itertools.count():
        task.step(f"step {number}", time.sleep, number / 10_000)
        logging.debug("step")


WAITS = {
    "sleep": lambda task: time.sleep(600),
    "receive": _receive,
    "compute": _compute,
    "regex": lambda task: re.match("(a+)+$", "a" * 80 + "b"),
    "step": _step,
    "event": lambda task: threading.Event().wait(),
    "asyncio": lambda task: asyncio.run(asyncio.sleep(600)),
    "subprocess": lambda task: subprocess.run(["sleep", "600"], check=True),
    "client": lambda task: task.client.result(
        task.client.enqueue("where", delay="1h", retention="1h"), timeout=600
    ),
}


def wait(task):
    try:
        ledger.write("start", task.id, task.attempt)
        WAITS[task.args](task)
    except Exception as error:
        return repr(error)
    finally:
        time.sleep(0.03)  # a second interruption would end the cleanup
        ledger.write("finally", task.id, note=task.args)


@asynccontextmanager
async def bank():
    with sqlite3.connect("bank.db", check_same_thread=False) as connection:  # commits at its end
        connection.execute("CREATE TABLE IF NOT EXISTS account AS SELECT 100 AS balance")
        atexit.register(connection.commit)
        yield connection


def _debit(task):
    task.state.execute("UPDATE account SET balance = balance - 30")
    ledger.write("debit", task.id)


def transfer(task):
    _debit(task)
    time.sleep(600)


async def transfer_async(task):
    _debit(task)
    await asyncio.sleep(600)


def balance(task):
    task.state.commit()
    return task.state.execute("SELECT balance FROM account").fetchone()[0]


def nap(task):
    time.sleep(task.args)


def hold(task):
    with ledger.run(task.id):
        while not os.path.exists("released"):
            time.sleep(0.01)


async def block_loop(task):
    hold(task)


def stubborn(task):
    try:
        hold(task)
    except Interrupted:
        time.sleep(600)


def crash(task):
    ctypes.string_at(0)


async def crash_async(task):
    crash(task)
