"""OpenTelemetry spans of handlers and their steps, if the application has configured an SDK.

With an SDK, each handler is wrapped in a function that makes its spans. Without one, it is called directly.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from time import monotonic, time
from typing import Any

from chronosd import trace
from chronosd.errors import Interrupted
from chronosd.handlers.outcome import Postponed, Sleeping, from_exception
from chronosd.task import Task, running_task

REFUSED_S = 0.01
"""After the sampler has refused a task without a trace, other tasks of its kind get no span for this time.
Asking the sampler for each would cost a third of what a small task costs."""

_EARLY_S = 0.002
"""How early the timer of a timeout may fire: the event loop counts whole milliseconds."""


class _CurrentSpan:
    """Makes a span the current one for a block, and ends it with the outcome of the block.

    The exception is not passed to OpenTelemetry's context manager. That would ignore a timeout, take a
    postponement for a failure, and assign to ``__traceback__``, which raises for a frozen dataclass.
    """

    __slots__ = ("_span", "_use")

    def __init__(self, span: Any) -> None:
        self._span = span
        self._use = sys.modules["opentelemetry.trace"].use_span(span)

    def __enter__(self) -> None:
        self._use.__enter__()

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        self._use.__exit__(None, None, None)
        trace.end_span(self._span, None if error is None else _failure(error))


def _failure(error: BaseException) -> BaseException | None:
    """The error to record for an exception of a handler or step; None if the exception is no failure."""
    if issubclass(type(error), asyncio.CancelledError | Interrupted):
        reason = next(iter(error.args), None)  # the value of chronosd.worker.execution.run.Cancelled
        if reason in ("drain", "lost", "request") or _is_asleep():
            return None
        # a library in between may have dropped the reason
        deadline_at = getattr(running_task.get(None), "deadline_at", None)
        if reason == "timeout" or (deadline_at is not None and time() >= deadline_at - _EARLY_S):
            timeout = TimeoutError("the attempt timed out")
            timeout.__cause__ = error
            return timeout
        return error
    outcome = from_exception(error)
    is_pause = isinstance(outcome, Sleeping) or (isinstance(outcome, Postponed) and not outcome.charge)
    return None if is_pause else error


def _is_asleep() -> bool:
    """Whether the running attempt has ended at a wait, which cancels a handler that awaits other branches."""
    ledger = getattr(getattr(running_task.get(None), "stored", None), "ledger", None)
    return ledger is not None and ledger.suspension.outcome is not None


def around(
    kind: str, func: Callable[[Task[Any]], Any], is_async: bool, tracer: Any
) -> Callable[[Task[Any]], Any]:
    """Wraps a handler so that each call is a span ``process <kind>``, if it is sampled.

    The span is a child of that of the enqueue call, and linked to it. If that call was not sampled, its tasks
    are not either, and the sampler is not asked.
    """
    name = f"process {kind}"
    refused_at = 0.0

    async def process_async(task: Task[Any], span: Any) -> Any:
        with _CurrentSpan(span):
            return await func(task)

    def process(task: Task[Any], span: Any) -> Any:
        with _CurrentSpan(span):
            return func(task)

    call = process_async if is_async else process

    def call_in_span(task: Task[Any]) -> Any:
        nonlocal refused_at
        context = task.trace
        # trace.is_unsampled, written out: the call would take a third of what tasks without a span pay
        if context[54] in "02468ace" if context else monotonic() - refused_at < REFUSED_S:
            return func(task)
        facts = {
            "messaging.destination.name": task.queue,
            "messaging.message.id": task.id,
            "chronosd.attempt": task.attempt,
        }
        span = None
        with suppress(Exception):  # of the application's sampler, say: no task should fail for that
            span = trace.begin_processing(tracer, name, context, facts)
        if span is not None and span.is_recording():
            return call(task, span)
        refused_at = monotonic()
        return func(task)

    return call_in_span


def of_step(name: str) -> AbstractContextManager[Any]:
    """The span ``step <name>``, if the handler runs in a span that is recorded; else nothing."""
    api = sys.modules.get("opentelemetry.trace")
    if api is None or not api.get_current_span().is_recording():
        return nullcontext()
    tracer = trace.tracer()
    return nullcontext() if tracer is None else _CurrentSpan(tracer.start_span(f"step {name}"))


def flush() -> None:
    """Sends the spans that wait to be sent. A provider from before the fork has no exit hook here."""
    provider = sys.modules["opentelemetry.trace"].get_tracer_provider()
    with suppress(Exception):  # the tasks have ended: whether their spans arrive changes nothing for them
        provider.force_flush()
