"""Reports errors to the application's ``logging`` handlers and to Sentry.

chronosd's own log already has a line for each error, and does not print these records.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Iterable, Mapping
from contextvars import ContextVar
from typing import Any

from chronosd import log
from chronosd.config.schema import Config
from chronosd.handlers.outcome import CANCELLED, Failed, Outcome, Postponed, Rejected
from chronosd.worker.execution import sentry
from chronosd.worker.execution.run import Cancelled, Run, facts_of

is_logged: ContextVar[bool] = ContextVar("chronosd_failure_is_logged", default=False)
"""Set by a framework that logs the failure of the current task itself, as Django does."""


def is_final(outcome: Outcome, retries_left: int, retries_errors: bool) -> bool:
    """Whether an outcome is a failure that is not retried. See `Handler.retries_errors`."""
    if isinstance(outcome, Failed):
        return retries_left <= 0 or not retries_errors
    if isinstance(outcome, Postponed):
        return retries_left <= 0 and outcome.charge
    return isinstance(outcome, Rejected)


def report_failure(facts: Mapping[str, Any], reason: str, error: BaseException | None = None) -> None:
    """Reports a task that is archived or discarded. ``facts`` become attributes of the record."""
    report(error, "Task %s of kind %s failed: %s", facts["task_id"], facts["kind"], reason, **facts)


def report_if_final(run: Run, outcome: Outcome | None, error: BaseException | None = None) -> None:
    """Tells the application of a failure after which the task is not retried.

    `finish` would be too late: the report needs the context of the attempt, and may block its thread.
    """
    if not isinstance(outcome, Failed | Rejected | Postponed):
        return
    if run.dropped or run.is_reported or run.cancelled is Cancelled.REQUEST or outcome is CANCELLED:
        return
    if is_final(outcome, run.message.max_retry - run.message.retried, run.handler.retries_errors):
        report_failure(facts_of(run), outcome.error, error)


def report_overruns(runs: Iterable[Run], config: Config) -> None:
    """Reports sync handlers whose last attempt is about to be killed for its timeout.

    Half-way through ``kill_grace``: the report needs time to leave the process.
    """
    limit_at = time.monotonic() - config.kill_grace / 2
    for run in runs:
        if run.handler.is_async or run.is_reported or not run.started_ns:
            continue
        is_last = (
            run.message.retried >= run.message.max_retry
            or run.crashes + 1 >= config.max_crashes
            or run.handler.archives_overruns
        )
        if is_last and run.started_ns / 1e9 + run.handler.timeout < limit_at:
            run.is_reported = True
            reason = f"{run.message.kind} ran past its timeout"
            report_failure(facts_of(run), reason, TimeoutError(reason))


def report(error: BaseException | None, template: str, /, *args: object, **extra: Any) -> None:
    """Emits one ERROR record with the exception. Never raises."""
    # Handlers and filters are the application's code: the task has to end whatever they raise.
    with contextlib.suppress(BaseException):
        if not is_logged.get():
            # not looked up at import: dictConfig disables the loggers that exist by then
            logging.getLogger(log.REPORTS).error(template, *args, exc_info=error, extra=extra)
        sentry.capture(error, template, args)
