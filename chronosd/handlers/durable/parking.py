"""Suspends the waits of an async handler until none of its branches can go on, and then ends the attempt.

A wait that cannot finish parks its branch on a future. Once no step runs and each branch is parked or waits
for another one, the attempt is frozen and its handler cancelled. An exception that is thrown into the handler
instead would leave the branches of a ``TaskGroup`` running.

A task that is to clean up is parked in the same way, and then cancelled without being frozen.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterator
from contextvars import Context, ContextVar
from typing import Any, Final, Protocol

from chronosd.errors import SkipRetry, Sleep
from chronosd.handlers.durable.branches import Branch, Snapshot, position
from chronosd.handlers.durable.clean_up import CleanUp
from chronosd.handlers.durable.early_wakes import EarlyWakes
from chronosd.task import Task, running_task

_log = logging.getLogger("chronosd.worker")

GRACE_S: Final = 5.0
"""How long a branch may do I/O outside steps after the last step or wait has ended. It cannot be told from an
endless heartbeat."""

EVENT_POLL_S: Final = 1.0
_POLLS_PER_S: Final = 100
"""While other branches are busy, parked waits poll for their events again, but no more often than this."""

_LOOP_ITERATIONS: Final = 5
"""Iterations of the event loop in which callbacks pass the end of a branch on to those that wait for it."""

_LOG_SHIELDED: Final = getattr(asyncio.tasks, "_log_on_exception", None)
"""The callback with which Python 3.14 logs the exception of a task whose ``shield`` was cancelled."""

_CANCEL_ITERATIONS: Final = 20
"""Iterations of the event loop in which a cancellation passes down nested task groups. A second cancellation
would interrupt a clean-up."""

POLL_S: Final = (0.001, 0.05)
"""The first and the longest interval at which busy branches are checked."""

_reported_limits: set[tuple[str, str]] = set()
"""Kinds and constructs. A process warns of each once."""


class Work:
    """A step that runs, or a wait that does I/O. The attempt does not sleep meanwhile.

    As a context manager, it is among ``working``, the work of its attempt. ``on_error`` is called just before
    an exception ends it, and ``on_end`` after any end.
    """

    def __init__(
        self, field: str, working: set[Work], on_error: Callable[[], None], on_end: Callable[[], None]
    ) -> None:
        self.field = field
        """Identifies the call: see `chronosd.handlers.durable.step_errors.Call`."""
        self.began_at = time.monotonic()
        self._working, self._on_error, self._on_end = working, on_error, on_end
        self._previous = _current_work.get()
        self.outer = enclosing_work(working)
        """The step whose function has started it."""
        self.parked = 0
        """How many waits within it are parked."""
        self.is_cut_short = False
        """The attempt has ended within it, so what it returns or raises does not count."""
        self.is_unfinished = False
        """It is no mere replay, and has begun before the worker has stopped the attempt."""
        self.is_wait = False
        self.branch: Branch | None = None
        """The branch that awaits it, if it is unfinished."""

    @property
    def name(self) -> str:
        """The name of the step or wait."""
        return self.field.partition(" ")[2]

    def __enter__(self) -> Work:
        self._working.add(self)
        _current_work.set(self)
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if kind is not None:
            self._on_error()
        self._working.discard(self)
        if kind is not GeneratorExit:  # the garbage collector closes a coroutine in any context
            _current_work.set(self._previous)
            self._on_end()

    def lineage(self) -> Iterator[Work]:
        """Itself, and the steps around it."""
        work: Work | None = self
        while work is not None:
            yield work
            work = work.outer


_current_work: ContextVar[Work | None] = ContextVar("chronosd_work", default=None)


def enclosing_work(working: set[Work]) -> Work | None:
    """The step or wait of an attempt within which this code runs. An inline child has its own attempt."""
    work = _current_work.get()
    return work if work is not None and work._working is working else None


class Attempt(Protocol):
    """The part of `chronosd.handlers.durable.suspension.Suspension` that `Parking` needs."""

    root: Branch | None
    refusal: SkipRetry | None
    wakes: EarlyWakes
    clean_up: CleanUp


class Parking:
    """The parked waits of one attempt, in one event loop.

    Args:
        working: the steps and waits that have begun and not ended.
        freeze: makes the attempt end with these sleeps, unless it is ending already. Returns its exception.
    """

    def __init__(
        self, attempt: Attempt, working: set[Work], freeze: Callable[[list[Sleep]], BaseException]
    ) -> None:
        self.loop, root = asyncio.get_running_loop(), attempt.root
        self._root = root if root is not None and root.get_loop() is self.loop else None
        self._task = running_task.get()
        self._attempt, self._working, self._freeze, self._wakes = attempt, working, freeze, attempt.wakes
        self._parked: dict[Branch, tuple[asyncio.Future[None], Sleep]] = {}
        self._ending: BaseException | None = None
        self._owned: dict[Branch, int] = {}
        """The branches that are to end with the handler, and how often each had been cancelled before."""
        self._stopped: set[Branch] = set()
        self._has_cancelled = self._is_cancelling = self._is_closed = False
        self._handle: asyncio.Handle | None = None
        self._progressed_at = self._poll_at = time.monotonic()
        self._poll_s = POLL_S[0]
        self.has_cut_off = False
        """The sleep has ended a branch that might have gone on."""

    @property
    def branches(self) -> list[Branch]:
        """The parked branches."""
        return [*self._parked]

    @property
    def unwinding(self) -> list[Branch]:
        """The branches that are to end with the handler, and have not ended yet."""
        return [branch for branch in self._stopped if not branch.done()]

    @property
    def errors(self) -> list[BaseException]:
        """The exceptions, other than a cancellation, with which such branches have ended."""
        ended = (branch for branch in self._stopped if branch.done() and not branch.cancelled())
        return [error for branch in ended if (error := branch.exception()) is not None]

    @property
    def has_ended(self) -> bool:
        """Whether it has stopped the handler."""
        return self._ending is not None

    @property
    def sleeps(self) -> list[Sleep]:
        """What the parked waits wait for."""
        return [sleep for future, sleep in list(self._parked.values()) if not future.done()]

    async def park(self, work: Work, sleep: Sleep) -> None:
        """Returns when the wait is to poll again. If the attempt ends first, raises what ends it."""
        branch = asyncio.current_task()
        assert branch is not None
        future: asyncio.Future[None] = self.loop.create_future()
        self._parked[branch] = future, sleep
        self._poll_at = time.monotonic() + max(EVENT_POLL_S, len(self._parked) / _POLLS_PER_S)
        for member in work.lineage():
            member.parked += 1
        self._check_soon()
        try:
            await future
        except asyncio.CancelledError:
            if self._ending is None or self._is_closed:
                raise
            raise self._freeze([]) from None
        finally:
            del self._parked[branch]
            for member in work.lineage():
                member.parked -= 1

    def note_progress(self) -> None:
        """A step or wait has ended. From any thread."""
        self._progressed_at = time.monotonic()
        self._poll_s = POLL_S[0]
        if self._parked and not self.loop.is_closed():
            self.loop.call_soon_threadsafe(self._check_soon, context=Context())

    def _check_soon(self) -> None:
        if self._ending is None and not self._is_cancelling:
            self._schedule(0.0, self._check)

    def _schedule(self, delay_s: float, callback: Callable[..., None], *args: object) -> None:
        self._handle = reschedule(self.loop, self._handle, delay_s, callback, *args)

    def _after_iterations(self, iterations: int, callback: Callable[..., None], *args: object) -> None:
        if iterations:
            self._schedule(0.0, self._after_iterations, iterations - 1, callback, *args)
        else:
            callback(*args)

    def _check(self, earlier: Snapshot | None = None) -> None:
        """Ends the attempt if it is idle in two equal snapshots, or if the grace period is over."""
        if not self._parked or self._is_closed:
            return
        now = time.monotonic()
        if len(self.sleeps) < len(self._parked):  # one is about to go on, or was cancelled
            self._check_soon()
        elif any(not work.parked for work in list(self._working)):
            self._wait_for_others(now, self._poll_at - now)
        elif now < self._progressed_at + self._grace_s(
            snapshot := Snapshot(self._task, self._root, self._parked)
        ):
            self._wait_for_others(now, self._poll_s)
            self._poll_s = min(2 * self._poll_s, POLL_S[1])
        elif busy := snapshot.busy():
            self._warn_of([branch for branch in busy if not snapshot.waits_for_lock(branch)])
            self._end(snapshot)
        elif [*snapshot.awaited] == [self._root] or (earlier and earlier.awaited == snapshot.awaited):
            self._end(snapshot)
        else:
            self._after_iterations(_LOOP_ITERATIONS, self._check, snapshot)

    def _wait_for_others(self, now: float, delay_s: float) -> None:
        if now < self._poll_at:
            self._schedule(max(delay_s, POLL_S[0]), self._check)
        else:
            self.poll_again()

    def poll_again(self) -> None:
        """Lets the parked waits go on."""
        for future, _ in self._parked.values():
            if not future.done():
                future.set_result(None)

    def _grace_s(self, snapshot: Snapshot) -> float:
        """How long the other branches get after the last step or wait has ended."""
        grace_s = GRACE_S if snapshot.busy() else 0.0
        if self._wakes.awake_s > grace_s and (cut_off := snapshot.cut_off()):
            # an event or a queue of the handler's own is most likely served by a parked branch
            is_idle = not grace_s and not any(map(snapshot.waits_for_lock, cut_off))
            grace_s = min(self._wakes.awake_s, GRACE_S) if is_idle else self._wakes.awake_s
        return within_timeout(grace_s, self._task, self._progressed_at)

    def _warn_of(self, busy: list[Branch]) -> None:
        if not busy or self._task is None:
            return
        _log.warning(
            "task %s of kind %s sleeps while %s is still busy outside a step;"
            " put its work in task.step, or stop it before the wait",
            self._task.id,
            self._task.kind,
            ", ".join(
                sorted({"the handler" if branch is self._root else position(branch) for branch in busy})
            ),
        )

    def _warn_of_time_limits(self, snapshot: Snapshot) -> None:
        kind = "" if self._task is None else self._task.kind
        for limit in sorted(snapshot.time_limits()):
            if (kind, limit) not in _reported_limits:
                _reported_limits.add((kind, limit))
                _log.warning(
                    "a task of kind %s sleeps inside %s, which a replay cannot reproduce: after a sleep, time"
                    " limits start again; use task.first, which takes a timeout",
                    *(kind, limit),
                )

    def _end(self, snapshot: Snapshot) -> None:
        """Freezes the attempt and stops its handler. Tasks that libraries have started are left alone."""
        clean_up = self._attempt.clean_up
        if clean_up.is_due and self._attempt.refusal is None:
            self._cancel(snapshot)
            return
        self.has_cut_off = bool(snapshot.cut_off())
        self._ending = self._freeze(self.sleeps)
        clean_up.note_code_around_wait([*snapshot.frames(), *snapshot.exit_methods()])
        if self._attempt.refusal is None and not clean_up.is_cancelled:
            self._warn_of_time_limits(snapshot)
        if self._root is None:
            self._fail(*self._parked)
            return
        self._own(snapshot.owned())
        if self._root in self._parked:
            self._fail(self._root)
        else:
            self._has_cancelled = self._root.cancel("sleep")
        self._after_iterations(_LOOP_ITERATIONS, self._cancel_others)

    def _own(self, branches: list[Branch]) -> None:
        self._owned = {branch: branch.cancelling() for branch in branches if branch is not self._root}
        self._stopped.update(self._owned)
        for branch in self._owned:
            branch.add_done_callback(retrieve_exception)

    def _cancel(self, snapshot: Snapshot) -> None:
        """Gives the handler the cancellation of its task. The attempt goes on."""
        clean_up = self._attempt.clean_up
        clean_up.is_due, clean_up.branches = False, snapshot.owned()
        self._own(snapshot.owned() if self._root is not None else self.branches)
        self._has_cancelled = self._root is not None and self._root.cancel("request")
        self._is_cancelling = True
        self._after_iterations(_CANCEL_ITERATIONS, self._end_cancelling)

    def _end_cancelling(self) -> None:
        self._is_cancelling = False
        self._cancel_owned("request")
        self._check_soon()

    def expect_clean_up(self, branch: Branch) -> None:
        """Has `finish_clean_up` wait for a branch that gets the cancellation on its own."""
        if self._root is not None and branch is not self._root:
            self._stopped.add(branch)

    async def finish_clean_up(self) -> None:
        """Waits for the cancelled branches. One that has swallowed its cancellation may wait forever."""
        self._progressed_at = time.monotonic()
        while self.unwinding:
            left_s = GRACE_S if self._working else self._progressed_at + GRACE_S - time.monotonic()
            if left_s <= 0:
                break
            await asyncio.wait(self.unwinding, timeout=left_s)
        for branch in self.unwinding:
            branch.cancel("request")

    def _fail(self, *branches: Branch) -> None:
        for branch in branches:
            self._parked[branch][0].set_exception(self._freeze([]))

    def _cancel_others(self) -> None:
        if _LOG_SHIELDED is not None:  # a sleep is no error
            for branch in self._owned:
                branch.remove_done_callback(_LOG_SHIELDED)
        self._cancel_owned("sleep")
        for future, _ in self._parked.values():
            future.cancel()

    def _cancel_owned(self, reason: str) -> None:
        """Ends the branches that the handler's cancellation has not reached, as under ``asyncio.wait``."""
        owned, self._owned = self._owned, {}
        for branch, requests in owned.items():
            if branch.cancelling() == requests:
                branch.cancel(reason)

    def close(self) -> None:
        """The handler has ended: so do the waits that it has left behind. From any thread."""
        self._is_closed = True
        if self._has_cancelled and self._root is not None:
            self._has_cancelled = False
            self._root.uncancel()  # it may be the task of a test, which goes on
        if (self._parked or self._owned) and not self.loop.is_closed():
            self.loop.call_soon_threadsafe(self._cancel_others, context=Context())


def reschedule(
    loop: asyncio.AbstractEventLoop,
    handle: asyncio.Handle | None,
    delay_s: float,
    callback: Callable[..., None],
    *args: object,
) -> asyncio.Handle:
    """Replaces a scheduled call. The new one runs outside the context of any attempt."""
    if handle is not None:
        handle.cancel()
    if delay_s:
        return loop.call_later(delay_s, callback, *args, context=Context())
    return loop.call_soon(callback, *args, context=Context())


def within_timeout(delay_s: float, task: Task[Any] | None, since: float) -> float:
    """The delay, but at most half of what was left of the attempt's timeout at this monotonic time."""
    if task is None or task.deadline_at is None:
        return delay_s
    return min(delay_s, (task.deadline_at - time.time() + time.monotonic() - since) / 2)


def retrieve_exception(branch: Branch) -> None:
    """Keeps asyncio from logging the sleep as an exception that was never retrieved."""
    if not branch.cancelled():
        branch.exception()
