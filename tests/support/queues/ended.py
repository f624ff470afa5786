"""Writes records of ended tasks as a worker does."""

import time
from collections.abc import Iterable
from typing import Any

from chronosd.broker.tasks.ended import add_ended, encode
from chronosd.broker.tasks.enqueue import register_queues
from chronosd.config.schema import HistoryConfig
from tests.support.queues.bench import Bench


def record(task_id: str, **changes: Any) -> bytes:
    """Returns the history record of a task that has just succeeded, with ``changes`` to its fields.

    The field ``ending`` is the task's result or error.
    """
    facts = {"kind": "send", "outcome": "succeeded", "ended_at": time.time(), "took_s": 0.25, "attempt": 1}
    facts |= {"worker": "web1-1", "key": "", "args": "", "ending": ""}
    return encode((task_id, *(facts | changes).values()))


def add(bench: Bench, lines: Iterable[bytes], **keys: Any) -> None:
    """Writes history records as one worker cycle would. ``keys`` are the settings of ``history``."""
    bench.run(register_queues(bench.namespace, [bench.queue.name]))
    for command in add_ended(bench.queue, HistoryConfig(**keys), lines):
        bench.run(command)
