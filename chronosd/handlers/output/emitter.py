"""Decides whether a piece that a handler emits is added to its task's output, ignored or refused."""

__lazy_modules__ = ["chronosd.handlers.output.attempt"]

import asyncio
import threading
from collections.abc import Mapping
from typing import Any, Final, NoReturn, Protocol

from chronosd.broker.tasks.steps import OUTPUT_NOTE
from chronosd.errors import SkipRetry
from chronosd.handlers.outcome import Outcome, Sleeping
from chronosd.handlers.output.attempt import Output, Schedule
from chronosd.task import running_task

_WITHOUT_CONTEXT: Final = (
    "task.emit was called during a step, in a thread or callback that lacks the handler's context, so a"
    " replay of the step could lose the piece; run the function with contextvars.copy_context().run"
)
_AFTER_CURSOR: Final = (
    "a piece of output follows a use of task.cursor, so a resumed loop could lose or repeat it; use one step"
    " per page instead, as in `after = task.step(f'page:{after}', emit_page, after)`, or move a loop that"
    " emits nothing into a step"
)


class Attempt(Protocol):
    """The part of `chronosd.handlers.durable.suspension.Suspension` that an `Emitter` needs."""

    root: asyncio.Task[Any] | None

    @property
    def is_ending(self) -> bool: ...
    @property
    def is_working(self) -> bool: ...
    @property
    def is_in_running_step(self) -> bool: ...
    def enclosing_steps(self) -> tuple[str, ...]: ...
    def refuse_running(self, name: str, refusal: SkipRetry) -> NoReturn: ...


class Caller(Protocol):
    """The part of `chronosd.handlers.durable.ledger.Ledger` that `Emitter.emit` needs."""

    def is_async(self) -> bool: ...
    def check_running(self) -> None: ...
    def refuse(self, name: str, refusal: SkipRetry) -> NoReturn: ...


class Emitter:
    """Connects one attempt's steps, waits and cursor to its `Output`, which most tasks never need."""

    def __init__(
        self,
        attempt: Attempt,
        fields: Mapping[str, bytes],
        schedule: Schedule | None,
        calls: Mapping[str, int],
    ) -> None:
        self._attempt, self._fields, self._schedule, self._calls = attempt, fields, schedule, calls
        self.output = Output(fields, schedule, calls) if OUTPUT_NOTE in fields else None
        """It exists at once if the last attempt may have left pieces to withdraw."""
        self._cursor_users: set[tuple[str, ...]] = set()
        """The nested steps that have used the cursor; the empty tuple stands for plain code."""
        self._thread, self._opening = threading.get_ident(), threading.Lock()
        self._has_context = False
        """Whether a step has run with a current task. None does if a test calls the handler directly."""

    def open(self) -> Output:
        """Returns the task's output, and creates it if necessary."""
        with self._opening:
            if self.output is None:
                self.output = Output(self._fields, self._schedule, self._calls)
            return self.output

    def emit(self, value: Any, caller: Caller, max_payload: int) -> None:
        """Implements `chronosd.Task.emit`."""
        attempt = self._attempt
        steps = attempt.enclosing_steps()
        is_beside_step = not steps and attempt.is_working
        if is_beside_step and self._lacks_context():
            attempt.refuse_running("emit", SkipRetry(_WITHOUT_CONTEXT))
        # A running step may store its result however the attempt ends, so it keeps each piece.
        if not attempt.is_in_running_step:
            if attempt.is_ending:  # as in a `finally` block that a wait has left
                return
            caller.check_running()
        if self._cursor_users and any(steps[:depth] in self._cursor_users for depth in range(len(steps) + 1)):
            caller.refuse("emit", SkipRetry(_AFTER_CURSOR))
        if attempt.root is None:
            is_root = threading.get_ident() == self._thread
        else:
            is_root = caller.is_async() and asyncio.current_task() is attempt.root
        (self.output or self.open()).emit(value, steps, is_beside_step or not is_root, max_payload)

    def _lacks_context(self) -> bool:
        if (task := running_task.get()) is None:
            return self._has_context or threading.get_ident() != self._thread
        return getattr(task.stored, "emitter", None) is not self  # as in a connection that tasks share

    def use_cursor(self, caller: Caller) -> None:
        """Notes a use of the cursor, after which the current step or plain code may emit no more."""
        if self.output is not None and self.output.has_loop_pieces:
            caller.refuse("cursor", SkipRetry(_AFTER_CURSOR))
        self._cursor_users.add(self._attempt.enclosing_steps())

    def note_call(self, step: str) -> None:
        """Notes that a step's function is about to be called. Call this within the step."""
        self._has_context |= running_task.get() is not None
        if self._cursor_users:
            self._cursor_users.discard(self._attempt.enclosing_steps())  # the use by an earlier call
        if self.output is not None:
            self.output.note_call(step)

    def note_end(self, step: str, *, has_result: bool, has_failed: bool) -> None:
        """Notes that a step or wait has returned or raised. Call this outside the step."""
        if self.output is None:
            return
        outer = self._attempt.enclosing_steps()
        if self._attempt.is_ending and not (outer and has_result):  # an outer step may yet store its result
            return
        if has_result and has_failed:
            self.output.note_earlier_error((*outer, step))
        else:
            self.output.note_end((*outer, step), has_result=has_result)

    def end(self, outcome: Outcome | None) -> None:
        """Prepares the output for the next attempt, after the handler has raised or has reached a wait."""
        if self.output is None:
            return
        if isinstance(outcome, Sleeping):
            self.output.mark_checkpoint((outcome.wait and outcome.wait.race) or outcome.name)
        self.output.write_again()
