"""Async handlers that use threads, and decorators that hide an async function."""

import asyncio
import contextvars
import functools
import os
import threading
import time

from asgiref.sync import async_to_sync

from tests.support.apps.ledger import Ledger

ledger = Ledger.of_environment()
BARRIER = threading.Barrier(50)


def _until_released(task):
    with ledger.run(task.id):
        while not os.path.exists("released"):
            time.sleep(0.02)


async def meet(task):
    return await asyncio.to_thread(BARRIER.wait, 60)


async def hang(task):
    await asyncio.to_thread(_until_released, task)


async def give_up(task):
    loop, began = asyncio.get_running_loop(), asyncio.Event()
    call = loop.run_in_executor(None, lambda: (loop.call_soon_threadsafe(began.set), time.sleep(600)))
    await began.wait()
    call.cancel()
    return os.getpid()


def _runs(func):
    @functools.wraps(func)
    def wrapper(task):
        ledger.write("wrapper", task.id)
        return asyncio.run(func(task))

    return wrapper


def _by(call):
    return lambda func: functools.wraps(func)(lambda task: call(func, task))


async def _is_on_main_thread(task):
    await task.client.enqueue("unserved", {}, queue="other")
    return await task.step("where", lambda: threading.current_thread() is threading.main_thread())


@_runs
async def with_run(task):
    return await _is_on_main_thread(task)


def _runs_with_asgiref(func):
    return functools.wraps(func)(lambda task: async_to_sync(func)(task))


@_runs_with_asgiref
async def with_asgiref(task):
    return await _is_on_main_thread(task)


@_by(lambda func, task: func(task))
async def with_coroutine(task):
    return await _is_on_main_thread(task)


@_by(lambda func, task: asyncio.create_task(contextvars.copy_context().run(func, task)))
async def with_future(task):
    return await _is_on_main_thread(task)
