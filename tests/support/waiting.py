"""How long tests wait, and how they assert on time. No bound here depends on the machine or its load."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

LONG_S = 180.0
"""The value for any timeout that is not the subject of its test. It expires only if the test fails anyway."""

PROMPT_S = 15.0
"""The time limit for an action that must not wait.

Design the test so that the wrong behaviour takes at least 25 s.
"""

DEADLINE_S = 1.5
"""The timeout of a call whose deadline is the subject of the test."""

TOLERANCE = 5
"""A time limit of a second or more may be exceeded by this factor, which still catches a tenfold error."""


def wait_until[T](condition: Callable[[], T], *, timeout_s: float = LONG_S, what: str = "") -> T:
    """Polls *condition* until it is truthy; returns its value, or fails after *timeout_s*.

    The interval grows from 5 to 25 ms: many conditions read a whole log, and would keep a processor busy
    during a long wait.
    """
    began = time.monotonic()
    while True:
        value = condition()
        if value:
            return value
        waited_s = time.monotonic() - began
        assert waited_s < timeout_s, f"not within {waited_s:.1f} s: {what or condition}"
        time.sleep(min(max(waited_s / 20, 0.005), 0.025))


@contextmanager
def promptly() -> Iterator[None]:
    """Asserts that the block ends within `PROMPT_S`."""
    began = time.monotonic()
    yield
    took_s = time.monotonic() - began
    assert took_s < PROMPT_S, f"took {took_s:.1f} s"


@contextmanager
def ends_at_deadline(deadline_s: float = DEADLINE_S) -> Iterator[None]:
    """Asserts that the block ends neither before the deadline nor long after it."""
    began = time.monotonic()
    yield
    took_s = time.monotonic() - began
    assert 0.8 * deadline_s < took_s < TOLERANCE * deadline_s, f"took {took_s:.1f} s, not {deadline_s} s"
