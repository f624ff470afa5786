"""Tells an operator whether the task has accepted the value of a signal.

Only the handler knows the type that it expects, so it checks a value after the sender has been answered.
"""

from __future__ import annotations

import time
from contextlib import suppress

from chronosd.errors import BrokerError, TaskNotFound
from chronosd.inspector.inspector import Inspector
from chronosd.task import State

WATCH_S = 2.0
_POLL_S = 0.05


def watch_for_rejection(inspector: Inspector, queue: str, task_id: str, signal: str) -> str:
    """Why the task has rejected the value that was just sent; empty if it has not within `WATCH_S`."""
    until = time.monotonic() + WATCH_S
    with suppress(TaskNotFound, BrokerError):  # the signal has been sent all the same
        while True:
            task = inspector.show_task(queue, task_id, brief=True)
            if signal in task.rejected_signals:
                return task.rejected_signals[signal]
            is_open = any(wait.signal == signal for wait in task.waits)
            if not is_open or task.state not in (State.PENDING, State.ACTIVE) or time.monotonic() >= until:
                break
            time.sleep(_POLL_S)
    return ""
