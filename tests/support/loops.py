"""Runs a coroutine on uvloop."""

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

import uvloop

T = TypeVar("T")


def run_on_uvloop[T](main: Coroutine[Any, Any, T]) -> T:
    """Like ``uvloop.run``, which uvloop 0.17 lacks."""
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(main)
