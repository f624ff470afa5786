"""Notices steps and waits that an async handler has called without ``await``."""

from __future__ import annotations

import asyncio
import dis
import inspect
from collections.abc import Coroutine
from types import FrameType
from typing import Any, TypeVar

from chronosd.errors import SkipRetry, Sleep

C = TypeVar("C", bound=Coroutine[Any, Any, Any])

_CACHE, _POP_TOP = dis.opmap["CACHE"], dis.opmap["POP_TOP"]


def discards_result(caller: FrameType) -> bool:
    """Whether the call that a frame is making is a statement of its own."""
    following = caller.f_code.co_code[caller.f_lasti + 2 :: 2]
    return next((opcode for opcode in following if opcode != _CACHE), None) == _POP_TOP


class Unawaited:
    """The coroutines of steps and waits that have not begun."""

    def __init__(self) -> None:
        self._coroutines: dict[str, Coroutine[Any, Any, Any]] = {}
        self.sleeps: dict[str, tuple[Sleep | None, object]] = {}
        """For each such `chronosd.Task.sleep`: its remaining time, and the asyncio task that called it."""

    def add(self, name: str, coroutine: C) -> C:
        self._coroutines[name] = coroutine
        return coroutine

    def begin(self, name: str) -> None:
        self._coroutines.pop(name, None)
        self.sleeps.pop(name, None)

    async def own_sleep(self) -> Sleep | None:
        """A sleep that this branch has called and passed, without handing it to another one."""
        branch = asyncio.current_task()
        if self._first_sleep(branch) is None:
            return None
        await asyncio.sleep(0)  # a task that was created for it begins now
        return self._first_sleep(branch)

    def _first_sleep(self, branch: object = None) -> Sleep | None:
        for name, (sleep, caller) in self.sleeps.items():
            if sleep is not None and branch in (None, caller) and self._is_waiting(name):
                return sleep
        return None

    def _is_waiting(self, name: str) -> bool:
        """One that was cancelled before it began is closed."""
        return inspect.getcoroutinestate(self._coroutines[name]) == inspect.CORO_CREATED

    def check(self) -> Sleep | None:
        """For a handler that has returned: a sleep that is still to be slept.

        Raises:
            SkipRetry: a step was not awaited, and thus never called.
        """
        sleep = self._first_sleep()
        forgotten = [name for name in self._coroutines if name not in self.sleeps and self._is_waiting(name)]
        self.close()
        if forgotten and sleep is None:
            names = ", ".join(map(repr, forgotten))
            raise SkipRetry(f"step {names} was never awaited, so it did not run; add `await`")
        return sleep

    def close(self) -> None:
        """Closes them, or Python would warn of each."""
        self.sleeps.clear()
        while self._coroutines:
            self._coroutines.popitem()[1].close()
