"""Handlers that hold memory. The argument is the size in MiB."""

import asyncio
import subprocess
import sys
import threading
import time
from contextlib import asynccontextmanager

from chronosd.ipc import shortage
from tests.support.apps.ledger import Ledger

HOLD_S = 0.4

ledger = Ledger.of_environment()
_ballast = ledger.path.with_name("ballast")
_BALLAST_BYTES = int(_ballast.read_text()) << 20 if _ballast.exists() else 0
application = b"x" * _BALLAST_BYTES
_model, _loading = [], threading.Lock()
_pool = []

if ledger.path.with_name("impatient").exists():
    shortage.LASTING_S = 0.5


@asynccontextmanager
async def lifespan():
    yield b"x" * _BALLAST_BYTES


def _is_released():
    return ledger.path.with_name("released").exists()


def holds(task):
    with ledger.run(task.id):
        data = b"x" * (task.args << 20)
        time.sleep(HOLD_S)
        del data


async def holds_later(task):
    with ledger.run(task.id):
        await asyncio.sleep(HOLD_S)
        data = b"x" * (task.args << 20)
        await asyncio.sleep(HOLD_S)
        del data


def uses_model(task):
    with ledger.run(task.id):
        with _loading:
            if task.args and not _model:
                _model.append(b"x" * (task.args << 20))
        time.sleep(HOLD_S)


def uses_pool(task):
    with ledger.run(task.id):
        try:
            buffer = _pool.pop()
        except IndexError:
            buffer = b"x" * (task.args << 20)
        time.sleep(HOLD_S)
        if buffer:
            _pool.append(buffer)


def holds_in_child(task):
    with ledger.run(task.id):
        source = f"import time; data = b'x' * ({task.args} << 20); time.sleep({2 * HOLD_S})"
        subprocess.run([sys.executable, "-S", "-c", source], check=True)


async def holds_until_released(task):
    data = b"x" * (task.args << 20)
    with ledger.run(task.id):
        while not _is_released():  # noqa: ASYNC110 - the test is another process
            await asyncio.sleep(0.05)
    del data


async def listens(task):
    await holds_until_released(task)


def blocks_on_child(task):
    with ledger.run(task.id):
        task.client.result(task.client.enqueue("holds", task.args, retention="1h"), timeout=300)
