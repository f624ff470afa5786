"""Waiting for conditions, the only way in which tests wait, and bounds for what must not take long."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

T = TypeVar("T")

_MOST = 6.0


def wait_until(condition: Callable[[], T], *, timeout_s: float = 10.0, what: str = "") -> T:
    """Polls *condition* until it is truthy; returns its value, or fails.

    It fails after *timeout_s*, on an overloaded machine later. The interval grows from 5 to 25 ms: many
    conditions read a whole log, and would keep a processor busy during a long wait.
    """
    began = time.monotonic()
    while True:
        value = condition()
        if value:
            return value
        waited_s = time.monotonic() - began
        assert waited_s < timeout_s or waited_s < at_most(timeout_s), (
            f"not within {waited_s:.1f} s: {what or condition}"
        )
        time.sleep(min(max(waited_s / 20, 0.005), 0.025))


def at_most(bound: float) -> float:
    """*bound*, made larger as far as this machine has more to do than its processors can.

    The load of the last minute says nothing yet of the tests that have just begun beside this one: each
    process of xdist counts as two busy ones, a test and what it has started.
    """
    beside = 2 * int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "0"))
    load = max(os.getloadavg()[0], beside) / (os.cpu_count() or 1)
    return bound * min(max(load, 1.0), _MOST)


LONG_S = 180.0
PROMPT_S = 15.0


@contextmanager
def promptly() -> Iterator[None]:
    """Asserts that the block ends within `PROMPT_S`."""
    began = time.monotonic()
    yield
    assert time.monotonic() - began < PROMPT_S
