"""The points of an attempt at which libraries and forks need attention, so that the executor knows of none.

A library counts as used once the application has imported it, which may happen during an attempt. The methods
run for every task, so each first makes a cheap check.
"""

from __future__ import annotations

import os
import sys
from contextlib import AbstractContextManager
from typing import Any

from chronosd.task import Task
from chronosd.worker.execution import flask_context, forks, sentry


class Integrations:
    """The executor calls these methods around each attempt.

    Args:
        is_in_process: the worker runs in the application's process, where no fork hook detects a child.
    """

    def __init__(self, *, is_in_process: bool) -> None:
        self._host_pid = os.getpid() if is_in_process else 0

    def needs_scope(self) -> bool:
        """Whether `scope` can have an effect. Entering it costs time even if it has none."""
        return "sentry_sdk" in sys.modules

    def scope(self, task: Task[Any]) -> AbstractContextManager[None]:
        """Surrounds the part of an attempt that runs in one thread or asyncio task."""
        return sentry.scope(task)

    def before_attempt(self) -> None:
        """Precedes the validation of the arguments. What it raises fails the attempt."""
        if "flask" in sys.modules:
            flask_context.push()

    def on_error(self, error: BaseException) -> None:
        """The attempt has raised. Does not return in a process that the handler has forked."""
        self.after_handler(error)
        flask_context.note_error(error)

    def after_handler(self, error: BaseException | None = None) -> None:
        """The handler has ended. Does not return in a process that the handler has forked."""
        if forks.is_child or (self._host_pid and self._host_pid != os.getpid()):
            forks.exit_child(error)

    def after_attempt(self) -> None:
        """Undoes `before_attempt`, once no thread uses the attempt's context any more. Never raises."""
        if "flask" in sys.modules:
            flask_context.pop()
