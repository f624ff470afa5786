"""`Run`, the state of one attempt of a task, from its delivery to its outcome."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from enum import Enum
from logging import LogRecord
from typing import Any
from weakref import ref

from chronosd import log
from chronosd.broker.message import Message
from chronosd.broker.tasks.adapted import Stop
from chronosd.handlers.durable.steps import Steps
from chronosd.handlers.loading.load import Handler
from chronosd.handlers.outcome import Outcome
from chronosd.trace import trace_id

HeldLine = tuple[float, str, str, str, ref[LogRecord] | None]
"""Time, level, logger, text and record of a log line."""


class Cancelled(Enum):
    """Why the worker cancelled a run."""

    TIMEOUT = "timeout"
    DRAIN = "drain"
    LOST = "lost"
    """Another worker has the task."""
    REQUEST = "request"
    """The task was cancelled by a client or an operator."""


@dataclass(slots=True)
class AdaptedRun:
    """What an adapter has decided for a run."""

    is_only: bool
    """The task will not be repeated, so a lost lease does not interrupt it."""
    outcome: Outcome | None = None
    """Replaces the outcome of the exception that the adapter raises."""
    stopped: tuple[Stop, str, str] | None = None
    """The last fields of `StoppedTask`, if another worker has to report it. It has no outcome then."""
    subject: tuple[str, str] | None = None
    """For the history: the library's id and name for the task that this run has run or reported."""
    ending: tuple[str, str] | None = None
    """For the history, if that task has run and leaves no dead letter: its outcome, and result or error."""


@dataclass(slots=True, eq=False, repr=False)
class Run:
    """One attempt of a task. It uses ``__slots__``, because one is created per task."""

    board_row: int
    entry: bytes
    queue: int
    message: Message
    handler: Handler
    crashes: int
    claimed_ns: int
    verified_ns: int
    """When its lease was last known to be this worker's."""
    free_starts: int = 0
    trace: str = ""
    open_steps: Callable[[Run], Steps] | None = None
    stored: Mapping[str, bytes] | None = None
    """The steps that earlier attempts have stored, by field of the task's hash; None if there are none."""
    unknown_since: float = 0.0
    headers: Mapping[str, str] | None = None
    task_key: str | None = None
    expires_at: int = 0
    key_slot: bytes = b""
    """For these three, see `chronosd.broker.tasks.consume.FlowFacts`."""
    defaults: str = ""
    """See :mod:`chronosd.handlers.defaults`."""
    requeues: int = 0
    has_overrun: bool = False
    """Its last crash was a kill for its own timeout."""
    started_ns: int = 0
    """When its handler was entered; 0 before."""
    aio: asyncio.Task[None] | None = None
    timer: asyncio.TimerHandle | None = None
    cancelled: Cancelled | None = None
    is_interrupted: bool = False
    """`Interrupted` was raised in its handler, which may have left its work half done in this process."""
    adapted: AdaptedRun | None = None
    is_cleaning_up: bool = False
    """It was cancelled in a step, and cleans up in place. ``cancelled`` tells of later stops only."""
    opened: ref[Steps] | None = None
    """The steps of a sync handler that has used them, until its timeout."""
    is_reported: bool = False
    """The application has been told that the task has failed."""
    dropped: bool = False
    """Its lease is lost: its outcome is not written."""
    thread: int = 0
    """The number of the thread that runs its sync handler; 0 before and afterwards."""
    is_measured: bool = False
    """Whether ``concurrency: auto`` measures it. Brief runs are exempt: reading CPU time is a system call."""
    is_reserved: bool = False
    """Whether ``concurrency: auto`` has reserved memory for it. Most runs of light kinds are only counted."""
    thread_began_s: float | None = None
    """Its thread's CPU time on entering the handler, if known."""
    cpu_s: float = 0.0
    """The CPU time that its thread has used in the handler; set when the handler returns."""
    log_lines: deque[HeldLine] | None = None
    """Its last log lines; see `chronosd.worker.execution.attempt_log`."""
    log_count: int = 0
    saved_log_count: int = 0
    """``log_count`` when its lines were last stored while it was running."""
    result_text: str = ""
    """Its handler's result, shortened, if the history needs it."""

    @property
    def key(self) -> tuple[int, bytes]:
        """See `chronosd.worker.state.entries.EntryKey`."""
        return self.queue, self.entry

    @property
    def attempt(self) -> int:
        """The attempt's number, from 1."""
        return self.message.all_retries + self.free_starts + 1

    @property
    def cancelled_by(self) -> Cancelled | None:
        """``cancelled``, or else the request that its clean-up answers."""
        return self.cancelled or (Cancelled.REQUEST if self.is_cleaning_up else None)

    def open(self) -> Steps:
        """See `chronosd.task.StepsSource`."""
        assert self.open_steps is not None
        steps = self.open_steps(self)
        if not self.handler.is_async:
            self.opened = ref(steps)
        return steps


time_limit: ContextVar[Callable[[Run], AbstractContextManager[object]]] = ContextVar(
    "time_limit", default=nullcontext
)
"""What an adapter enters around a task's own code. Only in a greenlet does the time limit start there."""


def time_left_s(run: Run) -> float:
    """The time until the timeout of a run that has started."""
    return max(run.started_ns / 1e9 + run.handler.timeout - time.monotonic(), 0.0)


def facts_of(run: Run, now_ns: int = 0) -> dict[str, Any]:
    """The log fields of a run; with ``now_ns``, also its duration."""
    message = run.message
    facts: dict[str, Any] = {
        "task_id": message.id,
        "kind": message.kind,
        "queue": message.queue,
        "attempt": run.attempt,
    }
    if now_ns and run.started_ns:
        facts["took_ms"] = round((now_ns - run.started_ns) / 1e6, 3)
    if run.trace:
        facts["trace_id"] = trace_id(run.trace)
    return facts


def masked_error(run: Run, error: str) -> str | None:
    """Only the error's type, if the application masks its tasks' errors; the full text would undo that."""
    return error.partition(":")[0] if run.handler.is_adapted and log.masks_adapted_errors() else None
