"""Ends the sleep of a task that waits for a child or a signal; see `chronosd.broker.tasks.steps.Wait`.

A task with several open waits wakes at any of their events. An event may happen while the task's attempt
still runs. lua/retry.lua therefore looks for the signals, and requests a check of each child, in the same
script that puts the task to sleep.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Any, Final

from chronosd.broker.commands import Command, call, text
from chronosd.broker.keys import Field, Namespace, QueueKeys
from chronosd.broker.tasks.enqueue import STATES
from chronosd.broker.tasks.once import call_once
from chronosd.broker.tasks.steps import Wait
from chronosd.broker.workflows.record import Parent
from chronosd.task import State

MOST_SIGNAL_BYTES: Final = 1 << 20
"""Of all signals of one task, with their names."""


class Interest(Enum):
    """What a parent still wants from its child."""

    ASLEEP = auto()
    """It sleeps until the child has ended."""
    LATER = auto()
    """It will read the child, or may do so after a rerun."""
    NONE = auto()
    """It has the result, or it is gone, completed or restarted."""


def read_interest(namespace: Namespace, parent: Parent, root: str) -> Command[Interest]:
    """Asks the parent of the workflow ``root``."""

    def parse(reply: Any) -> Interest:
        state, step, is_awaited = reply
        wait = Wait.of(step or b"")
        if wait is None or wait.child != root or STATES.get(text(state)) is State.COMPLETED:
            return Interest.NONE
        return Interest.ASLEEP if is_awaited else Interest.LATER

    key = namespace.queue(parent.queue).task(parent.task_id)
    return call("read_interest", (key,), [Field.STEP + parent.step, root], parse)


def wake_parent(namespace: Namespace, parent: Parent, root: str) -> Command[None]:
    """Makes the parent pending if it sleeps until this child has ended. Idempotent."""
    queue = namespace.queue(parent.queue)
    return call("wake_parent", (queue.stream, queue.retry), [queue.task_prefix, parent.task_id, root])


def send_signal(queue: QueueKeys, task_id: str, name: str, value: bytes) -> Command[str]:
    """Stores a signal with a task, and wakes the task if it waits for it. The script lists the replies."""
    args = [queue.task_prefix, task_id, Field.SIGNAL + name, value, MOST_SIGNAL_BYTES]
    return call_once("send_signal", queue, (queue.stream, queue.retry), args, text)


def read_signal(queue: QueueKeys, task_id: str, name: str, *, is_last: bool) -> Command[bytes | None]:
    """The JSON of a signal; None if it has not arrived. After the last read, a signal is rejected as late."""
    return call("read_signal", (queue.task(task_id),), [Field.SIGNAL + name, "1" if is_last else ""])


def drop_signal(queue: QueueKeys, task_id: str, name: str, value: bytes) -> Command[None]:
    """Deletes a signal if it still has this value, so that another value is accepted. Idempotent."""
    return call("drop_signal", (queue.task(task_id),), [Field.SIGNAL + name, value])
