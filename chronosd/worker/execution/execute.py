"""Calls the handlers, and turns their return values and exceptions into outcomes.

Any exception of a handler, even a BaseException, ends only its own task. The worker records the reason before
it cancels a run, so a CancelledError that the handler raised itself is not mistaken for a timeout, a drain or
a lost lease.

While the event loop is blocked, the supervisor requeues runs whose handlers were not entered, for other
workers to start. So the lease is checked once more just before a handler is entered: a run that was claimed
before the loop was blocked returns to the buffer until Redis has confirmed its owner.

Validators, serialisers and exceptions run the application's code, as handlers do. Meanwhile the board shows
that the task is running and holds the event loop. If such code never returns, or crashes the process, only
its own task is charged.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import sys
import time
from collections.abc import Callable
from contextvars import Context, ContextVar
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

from chronosd import log, trace
from chronosd.broker.tasks.steps import CANCELLED_NOTE
from chronosd.broker.tasks.workflow import is_followed
from chronosd.config.durations import format_duration
from chronosd.errors import Interrupted
from chronosd.handlers.clean_up import has_clean_up
from chronosd.handlers.earlier_results import Earlier
from chronosd.handlers.interrupts import is_interrupt
from chronosd.handlers.outcome import (
    CANCELLED,
    CLEANS_UP,
    MIN_DELAY_S,
    SUCCEEDED,
    Failed,
    Outcome,
    Postponed,
    Rejected,
    Sleeping,
    Succeeded,
    describe,
    from_exception,
    from_result,
    result_limit,
    safe_str,
    stack_of,
)
from chronosd.handlers.steps import Steps, cause_of
from chronosd.ipc.board import MAX_THREADS, Board, Cell
from chronosd.task import Task, running_task
from chronosd.worker.execution import attempt_log, cancellation, flask_context, forks, termination
from chronosd.worker.execution.default_pool import DefaultPool
from chronosd.worker.execution.error_reports import is_final, report_failure
from chronosd.worker.execution.expiry import ExpiryLog, has_expired
from chronosd.worker.execution.isolation import context_factory, sentry_scope
from chronosd.worker.execution.run import Cancelled, Run, facts_of
from chronosd.worker.execution.stepping import stepped
from chronosd.worker.execution.threads import Threads

if TYPE_CHECKING:
    from chronosd.worker.execution.main_thread import MainThread

GAP_S = 1.0
"""After a longer pause of the event loop, or a later reply, leases are verified before anything starts."""

hidden_tasks: ContextVar[WeakSet[asyncio.Task[Any]] | None] = ContextVar("chronosd_hidden", default=None)
"""Collects the tasks of an in-process worker, which has to end them itself."""

_log = log.get_logger("chronosd.worker")
_GAP_NS = int(GAP_S * 1e9)
_CURRENT = int(Cell.CURRENT)  # plain ints: indexing by an enum member costs four times as much
_LOOP_BEAT = int(Cell.LOOP_BEAT)
_THREADS_AT = int(Cell.THREADS_AT)


def hide(task: asyncio.Task[Any]) -> None:
    """Keeps one of the worker's own tasks out of ``asyncio.all_tasks()``.

    Commonly copied shutdown code cancels every task in that set. In a handler it would end the worker, and
    all running tasks would be charged with a crash.
    """
    asyncio.tasks._unregister_task(task)
    if (hidden := hidden_tasks.get()) is not None:
        hidden.add(task)


class Executor:
    """Starts runs and reports how they ended.

    Args:
        board: records every start.
        limit: the maximum number of concurrent runs.
        finished: called on the loop with each run and its outcome. The outcome is None if the lease was
            lost or the drain interrupted the run.
        unstarted: called on the loop with each run that was cancelled, or may be lost, before its start.
        main_thread: runs sync handlers instead of a pool of threads.
        is_in_process: the process is the application's, and outlives the worker. The caller decides
            whether `default_pool` becomes the loop's executor.
    """

    def __init__(
        self,
        board: Board,
        limit: int,
        finished: Callable[[Run, Outcome | None], None],
        unstarted: Callable[[Run], None],
        main_thread: MainThread | None = None,
        *,
        is_in_process: bool = False,
    ) -> None:
        self._board = board
        self._finished = finished
        self._unstarted = unstarted
        self._loop = asyncio.get_running_loop()
        self._main_thread = main_thread
        if main_thread is not None:
            main_thread.collect = self._sync_ended
        self.threads = main_thread or Threads(limit, self._sync_ended, is_in_process=is_in_process)
        self.is_in_process = is_in_process
        self._host_pid = os.getpid() if is_in_process else 0
        self.default_pool = DefaultPool(limit)
        if not is_in_process:
            self._loop.set_default_executor(self.default_pool)
        self.new_context = context_factory()
        """Returns the context in which an attempt begins."""
        self.state: Any = None
        """The value that the lifespan has yielded."""
        self.async_client: Any = None
        self.sync_client: Any = None
        self.max_payload = 0
        """The clients' ``max_payload``, which also raises the size limit of results."""
        self._keeps_logs = False
        self._is_verbose = log.enabled("debug")
        self.running: set[Run] = set()
        self.expiry_log = ExpiryLog()
        self._returning: set[str] = set()
        """Kinds whose unused results were checked once."""
        self.unverified_ns = 0
        """A lease last verified before this time may be lost, and is verified again before its run starts."""

    def keep_logs(self) -> None:
        """Collects the log lines of the runs that start from now on."""
        self._keeps_logs = True
        attempt_log.watch_logging()
        attempt_log.watch_structlog()

    def unverify(self) -> None:
        """Requires all unstarted runs to be verified again, since other workers may have taken them over."""
        self.unverified_ns = time.monotonic_ns()

    def equip(self, state: Any, sync_client: Any, async_client: Any, max_payload: int) -> None:
        """Sets ``task.state`` and ``task.client``. Call it within the lifespan, which yields ``state``."""
        self.state, self.sync_client, self.async_client = state, sync_client, async_client
        self.max_payload = max_payload
        self.new_context = context_factory()  # with the variables that the lifespan has set

    def reserve(self, run: Run) -> None:
        """Counts a run as running before `start`, like one whose thread has yet to enter the handler."""
        self.running.add(run)

    def unreserve(self, run: Run) -> None:
        """Undoes `reserve` for a run that will not be started."""
        self.running.discard(run)

    def start(self, run: Run) -> None:
        """Validates the run's arguments and enters its handler."""
        message, handler = run.message, run.handler
        task: Task[Any] = Task(
            message.id,
            message.kind,
            message.queue,
            None,
            message.retried + 1 + run.free_starts,
            message.retried,
            message.max_retry,
            time.time() + handler.timeout,
            self.state,
            self.async_client if handler.is_async else self.sync_client,
            Earlier(message.workflow) if message.workflow else None,
            run.trace,
            run,
            run.headers,
            run.task_key,
        )
        if self._keeps_logs:
            task._log_owner = run
        self.running.add(run)
        # Not a copy of the current context: a run that ends starts the next one.
        context = self.new_context()
        has_sentry = "sentry_sdk" in sys.modules
        if handler.is_async:
            attempt = (self._run_async_in_scope if has_sentry else self._run_async)(run, task, context)
            loop = self._loop
            if loop.get_task_factory() is None:  # create_task would first format a name of its own
                run.aio = asyncio.Task(attempt, loop=loop, name=message.id, context=context)
            else:
                run.aio = loop.create_task(attempt, context=context)
            return
        if not context.run(self._validate_for_thread, run, task):
            return
        in_context: Callable[..., Any] = context.run
        run_sync = self._run_sync_in_scope if has_sentry else self._run_sync
        try:
            self.threads.submit(partial(in_context, run_sync, run, task))
        except RuntimeError as error:
            self.running.discard(run)
            self._finished(run, Postponed(1.0, False, describe(error)))

    def _validate_for_thread(self, run: Run, task: Task[Any]) -> bool:
        """Validates the arguments of a sync handler; False if they are not valid, which ends the run.

        This runs on the event loop, not in the handler's thread: the board names the task that holds the
        loop, but a thread that never releases the GIL cannot be told from the other threads.
        """
        board, handler = self._board, run.handler
        now_ns = time.monotonic_ns()
        board.start(run.slot, now_ns, now_ns + int(handler.timeout * 1e9))
        board.cells[_CURRENT] = run.slot + 1
        is_valid, outcome = True, None
        try:
            if "flask" in sys.modules:
                flask_context.push()
            payload, marks = run.message.payload, run.defaults
            task.args = handler.validate_marked(payload, marks) if marks else handler.validate(payload)
        except BaseException as error:
            self._pass_on_interrupt(run, error)
            is_valid = False
            outcome = None if run.cancelled is Cancelled.DRAIN else from_exception(error)
            with sentry_scope(task):
                _report_if_final(run, outcome, error)
                flask_context.note_error(error)
                flask_context.pop()
        board.cells[_CURRENT] = 0
        if is_valid:
            board.unstart(run.slot)  # until its thread enters the handler
            return True
        run.started_ns = now_ns
        self.running.discard(run)
        self._finished(run, outcome)
        return False

    def _enter(self, run: Run, task: Task[Any]) -> bool:
        """Records the start just before the handler is called. Returns False if it must not be called."""
        running_task.set(task)
        if run.trace:
            trace.bind(run.trace)
        now_ns = time.monotonic_ns()
        if 0 < self._board.cells[_LOOP_BEAT] < now_ns - _GAP_NS:
            self.unverified_ns = now_ns
        if run.verified_ns < self.unverified_ns or run.cancelled is not None:
            return False
        if run.expires_at and has_expired(run, self._board):
            return False  # back to the buffer, where it is ended
        run.started_ns = now_ns
        if run.stored and CANCELLED_NOTE in run.stored:
            task.stored = run.open()  # or a handler that returns before its first step would succeed
        self._board.start(run.slot, now_ns, now_ns + int(run.handler.timeout * 1e9))
        if self._is_verbose:
            _log.debug("task started", entry=run.entry.decode(), crashes=run.crashes or None)
        return True

    async def _run_async_in_scope(self, run: Run, task: Task[Any], context: Context) -> None:
        with sentry_scope(task):
            await self._run_async(run, task, context)

    async def _run_async(self, run: Run, task: Task[Any], context: Context) -> None:
        if not self._enter(run, task):
            self.running.discard(run)
            run.aio = None
            self._unstarted(run)
            return
        cells, mark, handler = self._board.cells, run.slot + 1, run.handler
        outcome: Outcome | None
        cells[_CURRENT] = mark
        has_flask = "flask" in sys.modules
        try:
            if has_flask:
                flask_context.push()
            payload, marks = run.message.payload, run.defaults
            task.args = handler.validate_marked(payload, marks) if marks else handler.validate(payload)
            value = await stepped(handler.func(task), cells, mark)
            if task.stored is not run and isinstance(task.stored, Steps):
                task.stored.check_finished()
                if task.stored.waits.last_checks:
                    await stepped(task.stored.waits.run_last_checks_async(), cells, mark)
            outcome = SUCCEEDED if value is None else self._of_value(run, value)
        except BaseException as error:
            self._exit_if_forked(error)
            self._pass_on_interrupt(run, error)
            await termination.expect_signal(error)
            if isinstance(task.stored, Steps):
                await stepped(task.stored.ledger.suspension.wind_up(), cells, mark)
            outcome = self._outcome_of(run, task, error)
            _report_if_final(run, outcome, cause_of(task, error))
            flask_context.note_error(error)
        self._exit_if_forked(None)
        run.aio = None
        pool = self.default_pool
        if pool.calls and task in pool.calls:
            ends_with_process = run.cancelled is Cancelled.DRAIN and not self._host_pid
            if run.cancelled is not None and not ends_with_process and not isinstance(outcome, Succeeded):
                # Like a sync handler: no retry beside the thread, and past the deadline the worker is killed.
                cells[_CURRENT] = 0
                pool.when_returned(task, partial(self._calls_returned, run, outcome, context))
                return
            pool.abandon(task, run.started_ns / 1e9 + handler.timeout)
        if has_flask:
            flask_context.pop()
        cells[_CURRENT] = 0
        self._async_ended(run, outcome)

    def _exit_if_forked(self, error: BaseException | None) -> None:
        """Ends a child that a handler has forked. An in-process worker has no fork hook to detect it."""
        if forks.is_child or (self._host_pid and self._host_pid != os.getpid()):
            forks.exit_child(error)

    def _pass_on_interrupt(self, run: Run, error: BaseException) -> None:
        """Passes a signal's exception on to the application, whichever task it hit. The task is requeued."""
        if is_interrupt(error):
            run.cancelled = run.cancelled or Cancelled.DRAIN
            self._loop.call_soon(_raise, error)

    def _calls_returned(self, run: Run, outcome: Outcome | None, context: Context) -> None:
        """Ends a cancelled run whose calls in threads were still using its context."""
        self._board.cells[_CURRENT] = run.slot + 1
        context.run(flask_context.pop)
        self._board.cells[_CURRENT] = 0
        self._async_ended(run, outcome)

    def _async_ended(self, run: Run, outcome: Outcome | None) -> None:
        self.running.discard(run)
        if run.timer is not None:
            cancellation.disarm(run, outcome)
        self._finished(run, None if run.dropped else outcome)

    def _of_value(self, run: Run, value: Any) -> Outcome:
        """The outcome of a returned value. A value that is neither kept nor passed on need not be JSON; only
        the first such value of each kind is encoded, to warn if it is not."""
        message = run.message
        if message.retention > 0 or is_followed(message) or inspect.isawaitable(value):
            outcome = self._of_result(run, value)
            _report_if_final(run, outcome)
            return outcome
        if message.kind not in self._returning:
            self._returning.add(message.kind)
            outcome = self._of_result(run, value)
            if isinstance(outcome, Rejected):
                _log.warning("unused result ignored", error=outcome.error)
        return SUCCEEDED

    def _of_result(self, run: Run, value: Any) -> Outcome:
        max_bytes = result_limit(self.max_payload, run.message.payload, run.message.workflow)
        return from_result(value, run.handler.result_type, max_bytes)

    def _outcome_of(self, run: Run, task: Task[Any], error: BaseException) -> Outcome | None:
        """The outcome of an exception.

        If the worker has cancelled the run, the reason for that decides, even if the handler or a library has
        turned the CancelledError into another exception. An explicit retry or rejection by the handler
        stands.
        """
        if run.cancelled is None:
            return _uncharged_if_terminated(run, run.handler.outcome_of(task, error), error)
        outcome = task.stored.end(error) if isinstance(task.stored, Steps) else None
        if run.cancelled is Cancelled.REQUEST:
            return _outcome_of_request(run, task, outcome)
        if outcome is None and not isinstance(error, asyncio.CancelledError | Interrupted):
            outcome = from_exception(error)
        if outcome is not None and not isinstance(outcome, Failed):
            return outcome
        if run.cancelled is not Cancelled.TIMEOUT:
            return None
        text = f"TimeoutError: timed out after {format_duration(run.handler.timeout)}"
        text = text if outcome is None else safe_str(f"{text}; then {outcome.error}")
        return (Failed if run.handler.retries_timeouts else Rejected)(text, stack_of(error))

    def _run_sync_in_scope(self, run: Run, task: Task[Any], thread: int) -> tuple[Run, Outcome | None]:
        with sentry_scope(task):
            return self._run_sync(run, task, thread)

    def _run_sync(self, run: Run, task: Task[Any], thread: int) -> tuple[Run, Outcome | None]:
        outcome: Outcome | None
        try:
            if not self._enter(run, task):
                # Slow validation blocks the loop, which may be the reason: the next start must not repeat it.
                run.handler = replace(run.handler, validate=lambda _: task.args)
                flask_context.pop()
                return run, None
            if run.is_measured:
                run.thread_began_s = time.thread_time()
            run.thread = thread
            if thread <= MAX_THREADS:
                self._board.cells[_THREADS_AT + thread] = run.slot + 1
            value = self._main_thread.call(run, task) if self._main_thread else run.handler.func(task)
            if task.stored is not run and isinstance(task.stored, Steps):
                task.stored.check_finished()
                task.stored.waits.run_last_checks()
            outcome = SUCCEEDED if value is None else self._of_value(run, value)
        except BaseException as error:
            self._exit_if_forked(error)
            outcome = self._outcome_of(run, task, error)
            _report_if_final(run, outcome, cause_of(task, error))
            flask_context.note_error(error)
        self._exit_if_forked(None)
        if "flask" in sys.modules:
            flask_context.pop()
        run.thread = 0
        if run.thread_began_s is not None:
            run.cpu_s = time.thread_time() - run.thread_began_s
        return run, outcome

    def _sync_ended(self, run: Run, outcome: Outcome | None) -> None:
        self.running.discard(run)
        if outcome is None and not run.started_ns:
            self._unstarted(run)
            return
        is_settled = isinstance(outcome, Succeeded | Sleeping) or outcome is CLEANS_UP
        if not is_settled and run.cancelled is Cancelled.REQUEST:
            outcome = CANCELLED  # even if the handler asked for a retry
        self._finished(run, None if run.dropped else outcome)

    def beat(self) -> None:
        """Records on the board that the event loop is responsive. Call it at least twice per `GAP_S`."""
        now_ns, cells = time.monotonic_ns(), self._board.cells
        if 0 < cells[_LOOP_BEAT] < now_ns - _GAP_NS:
            self.unverify()
        cells[_LOOP_BEAT] = now_ns
        self.expiry_log.write_if_due()
        if self._keeps_logs:  # an in-process worker has no import hook that would report a late import
            attempt_log.watch_structlog()
        for run in self.running:  # also during an outage of Redis, when no cycle ends
            self.arm_timeout(run)
            if run.opened is not None and now_ns - run.started_ns > run.handler.timeout * 1e9:
                steps, run.opened = run.opened(), None
                if steps is not None:  # a stuck thread is killed with its worker, and has no outcome
                    steps.time_out()

    def arm_timeout(self, run: Run) -> None:
        """Arms a run's timeout, unless it is armed. A run that ends within its first cycle needs no timer."""
        if run.timer is not None or not run.started_ns or not run.handler.is_async:
            return  # `MainThread` has its own timer; for other threads the supervisor ends the process
        left = run.started_ns / 1e9 + run.handler.timeout - time.monotonic()
        run.timer = self._loop.call_later(max(left, 0.0), self.cancel, run, Cancelled.TIMEOUT)

    def cancel(self, run: Run, why: Cancelled) -> None:
        """Cancels a handler. A pool thread cannot be stopped, but its result is dropped if the lease is lost.

        A handler that has not been entered will not be. After `Cancelled.REQUEST`, every outcome except a
        success counts as a cancellation.
        """
        if why is Cancelled.LOST:
            run.dropped = True
        elif why is Cancelled.REQUEST:
            if run.cancelled is why:
                return  # sent again, by a supervisor that has just reloaded: the handler may be cleaning up
            run.cancelled = why
        if not run.started_ns:
            # Only recorded: an asyncio task that is cancelled before it begins would run none of our code.
            run.cancelled = run.cancelled or why
        elif run.aio is not None and not run.aio.done():
            cancellation.cancel(run, why, self._loop)
        elif self._main_thread is not None and not run.handler.is_async:
            self._main_thread.interrupt(run, why)


def outcome_before_steps(run: Run) -> Outcome:
    """The outcome of a run whose task is cancelled before its handler has reached a step."""
    return CLEANS_UP if has_clean_up(run.stored or {}) else CANCELLED


def _outcome_of_request(run: Run, task: Task[Any], frozen: Outcome | None) -> Outcome:
    """For a handler that has raised after its task was cancelled. lua/retry.lua cancels a sleep."""
    if not isinstance(task.stored, Steps):
        return outcome_before_steps(run)
    if isinstance(frozen, Sleeping) and frozen.notes:
        return frozen
    return CLEANS_UP if task.stored.ledger.clean_up.is_owed else CANCELLED


def _uncharged_if_terminated(run: Run, outcome: Outcome, error: BaseException) -> Outcome:
    may_retry = isinstance(outcome, Failed) and run.message.max_retry > 0
    # Rejected too: `retry_on` rejects unlisted errors, including those that a platform's stop causes
    if isinstance(outcome, Failed | Rejected) and termination.explains(error, may_retry=may_retry):
        return Postponed(MIN_DELAY_S, False, safe_str(f"interrupted by a stop: {outcome.error}"))
    return outcome


def _raise(error: BaseException) -> None:
    raise error


def _report_if_final(run: Run, outcome: Outcome | None, error: BaseException | None = None) -> None:
    """Tells the application of a failure after which the task is not retried.

    Here and not in `finish`: the report needs the context of the attempt, and may block its thread.
    """
    if not isinstance(outcome, Failed | Rejected | Postponed):
        return
    if run.dropped or run.is_reported or run.cancelled is Cancelled.REQUEST or outcome is CANCELLED:
        return
    if is_final(outcome, run.message.max_retry - run.message.retried, run.handler.retries_errors):
        report_failure(facts_of(run), outcome.error, error)
