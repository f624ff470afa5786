"""Tasks that set ambient state, and note the state that they began with."""

import asyncio
import decimal
import sys
import time
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import Annotated

import numpy
import structlog
from pydantic import AfterValidator

from chronosd import Task
from tests.support.apps.ledger import Ledger

ledger = Ledger.of_environment()
TENANT = ContextVar("tenant", default="unset")
VALIDATED = ContextVar("validated", default=0)
IN_POOL = ContextVar("in_pool", default=False)
decimal.getcontext().prec = 12


@asynccontextmanager
async def lifespan():
    TENANT.set("of-lifespan")
    yield


def _count(value):
    VALIDATED.set(VALIDATED.get() + 1)
    return value


Counted = Annotated[int, AfterValidator(_count)]


def _look_and_change(task):
    bound = structlog.contextvars.get_contextvars()
    state = f"{TENANT.get()} {VALIDATED.get()} {decimal.getcontext().prec} {bound} {numpy.geterr()['divide']}"
    ledger.write("began", task.id, note=state)
    TENANT.set(task.id)
    decimal.getcontext().prec = 3
    structlog.contextvars.bind_contextvars(user=task.id)
    if numpy.__version__ >= "2":  # before, it belonged to the thread
        numpy.seterr(divide="raise")


async def on_loop(task: Task[Counted]):
    _look_and_change(task)
    await asyncio.sleep(0.001)
    ledger.write("kept", task.id, note=str(await task.step("tenant", TENANT.get) == task.id))


def in_thread(task: Task[Counted]):
    _look_and_change(task)
    time.sleep(0.001)
    ledger.write("kept", task.id, note=str(task.step("tenant", TENANT.get) == task.id))


async def in_pool(task):
    return await asyncio.get_running_loop().run_in_executor(
        None, lambda: (IN_POOL.get(), IN_POOL.set(True))[0]
    )


def has_sentry(task):
    return "sentry_sdk" in sys.modules
