"""Runs the tasks of a recording client in the application of a chronos.yaml, as its worker would.

Like a worker it has one event loop, for the lifespan and all async handlers, and begins each attempt with a
copy of its own context, not that of the caller. Unlike a worker it runs sync handlers in the calling thread,
which has the database transaction of the test.
"""

from __future__ import annotations

import asyncio
import atexit
import os
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from chronosd.config.schema import Config
from chronosd.handlers.durable.steps import Steps
from chronosd.handlers.loading.load import Handler, Lifespan, Registry, load
from chronosd.handlers.outcome import Outcome
from chronosd.task import Task
from chronosd.testing.attempt import AttemptOptions, attempt, in_thread
from chronosd.wording import did_you_mean
from chronosd.worker.execution import flask_context
from chronosd.worker.execution.isolation import context_factory

_registries: dict[tuple[Path, str], Registry] = {}
"""By path and text of the file. ``setup`` runs once in a process, however many tests make a client."""


class InlineWorker:
    """Loads the application and enters its lifespan. Raises what `load` and the lifespan raise."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self._registry = _load_once(config)
        self._new_context = context_factory()
        self._lock = threading.Lock()
        self._loop: _LoopThread | None = None
        if self._registry.lifespan is not None:
            self._new_context = self._running_loop().new_context

    def handler(self, kind: str) -> Handler:
        """Raises LookupError if a worker would not have it, even if the test has imported it."""
        handlers = self._registry.handlers
        if kind not in handlers:
            hint = did_you_mean(kind, handlers) + "; list its module under handlers"
            raise LookupError(f"{self.config.source} has no handler for kind {kind!r}{hint}")
        return handlers[kind]

    def attempt(self, handler: Handler, payload: bytes, task: Task[Any], options: AttemptOptions) -> Outcome:
        """Makes one attempt, and waits for its outcome."""
        loop = self._running_loop() if handler.is_async or self._registry.lifespan else self._loop
        task.state = loop and loop.state
        task.deadline_at = time.time() + handler.timeout
        func = partial(loop.call, handler) if loop and handler.is_async else partial(_call, handler)
        with loop.attempting() if loop else nullcontext():
            return self._new_context().run(attempt, replace(handler, func=func), payload, task, options)

    async def attempt_async(
        self, handler: Handler, payload: bytes, task: Task[Any], options: AttemptOptions
    ) -> Outcome:
        """`attempt` for coroutines."""
        return await in_thread(self.attempt, handler, payload, task, options)

    def _running_loop(self) -> _LoopThread:
        with self._lock:
            if self._loop is None:
                self._loop = self._new_context().run(_LoopThread, self._registry.lifespan)
                atexit.register(self.close)
            return self._loop

    def close(self) -> None:
        """Exits the lifespan, and raises what that raises."""
        with self._lock:
            loop, self._loop = self._loop, None
        if loop is not None:
            atexit.unregister(self.close)
            loop.stop()


def _load_once(config: Config) -> Registry:
    key = (config.path, config.text)
    if key not in _registries:
        # an adapter needs a daemon, and its library has its own ways to run tasks in tests
        _registries[key] = load(
            config.model_copy(update={config.adapted.key: None}) if config.adapted else config
        )
    return _registries[key]


class _LoopThread:
    """An event loop within the lifespan, in a thread of its own: a test may have no loop, or block it."""

    def __init__(self, lifespan: Lifespan | None) -> None:
        self.state: Any = None
        self.new_context = context_factory()
        self._blocking_calls = 0
        self._entered: Future[asyncio.AbstractEventLoop] = Future()
        self._stopping: Future[None] = Future()
        self._exited: Future[None] = Future()
        run = partial(self.new_context().run, asyncio.run, self._serve(lifespan))
        self._thread = threading.Thread(target=run, name="chronosd-inline", daemon=True)
        self._thread.start()
        self._loop = self._entered.result()

    async def _serve(self, lifespan: Lifespan | None) -> None:
        try:
            async with nullcontext() if lifespan is None else lifespan() as self.state:
                self.new_context = context_factory()  # with the variables that the lifespan has set
                self._entered.set_result(asyncio.get_running_loop())
                await asyncio.wrap_future(self._stopping)
        except BaseException as error:
            (self._exited if self._entered.done() else self._entered).set_exception(error)
        else:
            self._exited.set_result(None)

    def stop(self) -> None:
        if not self._stopping.done():  # else a failing task group of the lifespan has cancelled the wait
            self._stopping.set_result(None)
        self._thread.join()
        self._exited.result()

    @contextmanager
    def attempting(self) -> Iterator[None]:
        """Surrounds an attempt. One that an async handler starts with a sync ``enqueue`` blocks this loop."""
        is_blocking = threading.current_thread() is self._thread
        self._blocking_calls += is_blocking
        try:
            with nullcontext() if self._blocking_calls else _as_loop_of_asgiref(self._loop):
                yield
        finally:
            self._blocking_calls -= is_blocking

    async def call(self, handler: Handler, task: Task[Any]) -> Any:
        """Awaits an async handler in this loop; in the current one while this loop is blocked."""
        call = _call_async(handler, task)
        if self._blocking_calls or asyncio.get_running_loop() is self._loop:
            value, error = await call
        else:
            value, error = await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(call, self._loop))
        if error is not None:
            raise error
        return value


@contextmanager
def _as_loop_of_asgiref(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Makes ``async_to_sync`` use this loop, as within ``sync_to_async``.

    Django's queries find their way back to the thread of the test only from a loop that asgiref has entered.
    """
    asgiref = sys.modules.get("asgiref.sync")
    of_thread = {} if asgiref is None else vars(asgiref.SyncToAsync.threadlocal)
    before = dict(of_thread)
    of_thread.update(main_event_loop=loop, main_event_loop_pid=os.getpid())
    try:
        yield
    finally:
        of_thread.clear()
        of_thread.update(before)


def _call(handler: Handler, task: Task[Any]) -> Any:
    with _own_flask_context():
        return handler.func(task)


async def _call_async(handler: Handler, task: Task[Any]) -> tuple[Any, BaseException | None]:
    assert isinstance(task.stored, Steps)
    suspension = task.stored.ledger.suspension
    suspension.root = asyncio.current_task()  # the test may be in another thread, and learns of the end later
    try:
        with _own_flask_context():
            return await handler.func(task), None
    except BaseException as error:  # SystemExit would end the loop
        return None, error
    finally:
        await suspension.wind_up()
        suspension.close()


@contextmanager
def _own_flask_context() -> Iterator[None]:
    try:
        flask_context.push()
        yield
    except BaseException as error:
        flask_context.note_error(error)
        raise
    finally:
        flask_context.pop()
