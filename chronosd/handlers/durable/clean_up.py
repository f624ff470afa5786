"""Lets a cancelled task run the steps of its ``finally`` blocks.

A sleep unwinds the handler, so such a step is attempted and refused. A note with the sleep records that, and
holds until the task begins new work. Cancelling a task with this note wakes it. It replays up to the calls
that have no outcome, is cancelled there like a running task, and may then take several attempts to clean up.
The note names the refused calls, so that a replay which takes another path still makes them, or warns.
Any other sleeping task is archived at once. lua/parts/clean_up.lua reads the notes.

A cancellation that finds an attempt in a wait, or still replaying, freezes that attempt and leaves the same
note. So the clean-up always begins at the right point, and survives the death of its worker. An attempt that
fails or is stopped in a step leaves the note too, if it has shown a clean-up. So does an attempt that
chronosd postpones, for example because a wait cannot reach Redis.

A handler that is cancelled in new work cleans up *in place*, with its local variables. If that was in a step,
the first call of its clean-up stores the notes of a task woken from a sleep, so that later attempts can
continue it.

An attempt that is killed can leave no note. So a handler that *names* the cancellation, as in ``except
CancelledError``, stores the note before each step's function is called, and empties it together with the
step's outcome. The note must not outlast the step: the replay of a cancelled task would then run the plain
code that follows the step, which is new work. Other handlers do not pay for this round trip.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Collection, Iterable, Mapping
from traceback import walk_tb
from types import FrameType, FunctionType
from typing import Any, Final

import orjson

from chronosd.broker.keys import Field
from chronosd.broker.tasks.steps import (
    ASLEEP_NOTE,
    CANCELLED_NOTE,
    COMPENSATED_NOTE,
    FORGOTTEN,
    Wait,
    is_result_field,
)
from chronosd.errors import Interrupted, Sleep
from chronosd.handlers.durable.branches import Branch, awaiting, errors_in

_CANCELLATIONS: Final = frozenset({"CancelledError", "Interrupted", "get_cancelled_exc_class"})
_MAX_LINKS: Final = 1000


class CleanUp:
    """Tracks whether an attempt is replaying its last sleep, is cancelled, or is cleaning up.

    Args:
        stored: all that earlier attempts have stored.
        results: the results of steps, by field. Later results appear in it.
    """

    def __init__(self, stored: Mapping[str, bytes], results: Mapping[str, bytes]) -> None:
        asleep, cancelled = _read(stored, ASLEEP_NOTE), _read(stored, CANCELLED_NOTE)
        self._results = results
        self.is_cancelled = CANCELLED_NOTE in stored
        """The task runs only to clean up."""
        self.is_in_place = False
        """This attempt was cancelled in new work, and has reached a call of its clean-up."""
        self.is_due = self.is_cancelled
        """The handler has yet to get its cancellation."""
        self.is_replaying = bool(asleep) and not self.is_cancelled
        """It has begun no new work since the sleep."""
        self.is_needed = False
        """Since this attempt was frozen, the handler has shown that it has a clean-up."""
        self._was_needed = bool(asleep.get("cleans_up"))
        self._refused: dict[str, bool] = {}
        """The calls refused since the freeze, and whether each was in an ``except`` or ``finally`` block."""
        self._expected: dict[str, bool] = dict(asleep.get("refused", ()))
        """The `_refused` calls that were stored with the last sleep."""
        self._called: set[str] = set()
        self._has_skipped_wait = False
        """The replay has reached the clean-up without the cancellation, as when a polling loop has ended."""
        self._has_begun = "at" in cancelled
        """Whether some attempt has begun a call of the clean-up."""
        self._around = set(asleep.get("around", ()))
        """The steps whose functions contain the waits. A replay has to call them."""
        # Version 0.5 may have continued the task, and leaves the note as it is.
        is_stale = "results" in asleep and asleep["results"] < self._count_results()
        self._stored_cancelled_calls = set(cancelled.get("at", ()))
        self._open = set(() if is_stale else asleep.get("at", ())) | self._stored_cancelled_calls
        """The calls that count as unfinished even if they have a result, such as the timer of the sleep."""
        self._cancelled_calls: set[str] = set()
        """The calls at which this attempt has got the cancellation."""
        self._interrupted: dict[str, Any] | None = None
        self._stopped_in: set[str] = set()
        """The calls in which the worker's stop has reached the handler."""
        self._stopped_around: set[str] = set()
        """The steps whose functions contain those calls."""
        self.branches: Collection[Branch] = ()
        """The branches of an async handler that have got the cancellation."""
        self._is_winding_up = False
        self.is_named = False
        """A function around one of this attempt's calls so far names the cancellation."""
        self._was_named = bool(asleep.get("named"))
        self._failed = set(asleep.get("failed", ()))
        """The steps whose errors have ended the previous attempt."""
        self._running: set[str] = set()
        """The running steps for which `note_running` has asked for the note."""
        self._has_failed_after_stop = self._has_noted_timeout = False
        self._called_in_clean_up: set[str] = set()
        """Those of `_called` that have followed the cancellation."""

    def _count_results(self) -> int:
        return sum(map(is_result_field, list(self._results)))

    def note_call(self, name: str, *, is_frozen: bool) -> None:
        """The handler calls a step or wait. A frozen attempt refuses it."""
        if is_frozen:
            self.is_needed = True
            self._refused.setdefault(name, _follow_cancellation([sys.exception()], or_sleep=True))
        elif self.is_cancelled:
            self._called.add(name)
            if not self.is_due:
                self._called_in_clean_up.add(name)

    def note_code_around_wait(self, code: Iterable[FrameType | FunctionType]) -> None:
        """The attempt is frozen within this code, which may show a clean-up."""
        if names_cancellation(code):
            self.is_needed = self.is_named = True

    def is_unfinished(self, name: str, has_ended: bool) -> bool:
        """Whether a call is the wait of the last sleep, or lies beyond it."""
        if name in self._open and name not in self._cancelled_calls:
            return True
        return not has_ended and (name not in self._around or not (self.is_due or self.is_replaying))

    def wind_up(self, branches: Collection[Branch]) -> None:
        """A stopped handler has raised, and waits for these cancelled branches. They may only clean up."""
        self._is_winding_up, self.branches = True, self.branches or branches

    def may_stop(self, *, is_wait: bool) -> bool:
        """Whether `stops` applies to an awaited call.

        In place, a handler that swallows the cancellation may still finish its steps, but not wait.
        """
        return self._is_winding_up or (self.is_cancelled and (is_wait or not self.is_in_place))

    def stops(self, name: str, branch: Branch | None) -> bool:
        """Whether an unfinished call of a cancelled task gets the cancellation, instead of cleaning up.

        Args:
            branch: the branch that makes the call; None in a thread.
        """
        gets_cancellation = name in self._open and name not in self._cancelled_calls
        if self._expected.get(name) and not gets_cancellation:
            self._has_skipped_wait |= self.is_due
            return False
        if self.is_due or gets_cancellation or self.has_swallowed(branch):
            self._cancelled_calls.add(name)
            return True
        return False

    def has_swallowed(self, branch: Branch | None) -> bool:
        """Whether the handler has left the blocks that its cancellation led to. It must begin no new work."""
        if is_handling_cancellation():
            return False
        if branch is None:  # a thread of an async handler cannot tell
            return all(branch.done() for branch in self.branches)
        if branch in self.branches:
            return True
        # A cancellation that was raised without parking has noted no branches.
        cancelled = self.branches or asyncio.all_tasks() - {branch}
        starters = awaiting(branch, cancelled) or self.branches
        return not _follow_cancellation([error for starter in starters for error in errors_in(starter)])

    def has_stopped(self, name: str) -> bool:
        """Whether the task's cancellation is what has ended a call, and not the handler's own decision."""
        return self.is_cancelled and (name in self._cancelled_calls or name in self._around)

    def begin_step(self) -> dict[str, bytes]:
        """The fields to store before a call of the clean-up. They also forbid resuming the task."""
        if not (self.is_cancelled or self.is_in_place):
            return {}
        if self._has_begun and self._cancelled_calls <= self._stored_cancelled_calls:
            return {}
        self._has_begun = True
        self._stored_cancelled_calls |= self._cancelled_calls
        return {CANCELLED_NOTE: _encoded({"at": sorted(self._stored_cancelled_calls)})}

    def begin_step_after_timeout(self) -> dict[str, bytes]:
        """The fields to store before a call that follows the last timeout, so that no bulk rerun follows."""
        if not self.is_named or self.is_cancelled or self._has_noted_timeout:
            return {}
        self._has_noted_timeout = True
        return {COMPENSATED_NOTE: FORGOTTEN}

    def note_running(self, name: str) -> bool:
        """With `is_named`, a step is about to be called. Returns whether to store `work_note` first."""
        if self.is_cancelled or self.is_in_place:
            return False
        self._running.add(name)
        return True

    def end_running(self, name: str) -> bool:
        """A step's function has ended. Returns whether `work_note` must be stored with its outcome."""
        if name not in self._running:
            return False
        self._running.discard(name)
        return not self.is_cancelled

    def work_note(self) -> dict[str, bytes]:
        """The note of an attempt that does new work. It is empty unless a noted step is running."""
        return _note_of_clean_up((), ()) if self._running else {ASLEEP_NOTE: FORGOTTEN}

    def note_failure_after_stop(self) -> None:
        """A noted step has raised an error after the worker's stop, which the handler may thus never see."""
        self._has_failed_after_stop = True

    def note_stop(self, running: Iterable[str], around: Iterable[str]) -> None:
        """The worker has stopped the attempt during these calls. Those that only replay do not count."""
        self._stopped_in.update(name for name in running if Field.STEP + name not in self._results)
        self._stopped_around.update(around)

    def note_stop_before(self, name: str, around: Iterable[str]) -> None:
        """A thread gets the cancellation instead of making this call."""
        self._stopped_in.add(name)
        self._stopped_around.update(around)

    def begin_in_place(self) -> dict[str, bytes]:
        """Makes this the attempt of a task woken from a sleep and cancelled. Returns such a task's notes.

        There are none after a cancellation in plain code, which a replay would run again, to its end.
        """
        self.is_in_place, self._expected, self._open = True, {}, set()
        if not self._stopped_in:
            return {}
        self.is_cancelled = True
        self._cancelled_calls, self._around = self._stopped_in - self._stopped_around, self._stopped_around
        return _note_of_clean_up(self._cancelled_calls, self._around) | {CANCELLED_NOTE: FORGOTTEN}

    def missed_calls(self) -> list[str]:
        """Once the handler has ended: the calls that seem to belong to the clean-up, and were not made."""
        made = self._called - self._cancelled_calls
        names = (name for name, is_in_block in self._expected.items() if is_in_block or not self._has_begun)
        stopped = self._cancelled_calls - self._open if self._has_skipped_wait else ()
        return [name for name in (*names, *sorted(stopped)) if name not in made]

    def call_cancelled_early(self, waits: Mapping[str, Wait]) -> str:
        """Once the handler has ended: the call that has got the cancellation too early, if there is one.

        That is a call before all the ``waits`` in which the task was cancelled, and outside the clean-up's
        ``try``. A handler that does not name the cancellation is left to `missed_calls`.
        """
        if not (self.is_named or self._was_named):
            return ""
        awaited = self._open.union(
            field.removeprefix(Field.STEP)
            for field, wait in waits.items()
            if not (wait.failed_id or wait.is_abandoned or wait.has_stopped)
        )
        return self._cancelled_call_before(awaited)

    def call_cancelled_before_failure(self) -> str:
        """`call_cancelled_early` for a task that was cancelled before a retry."""
        return self._cancelled_call_before(self._failed)

    def _cancelled_call_before(self, calls: set[str]) -> str:
        if not calls or calls & self._called or self._called_in_clean_up - self._cancelled_calls:
            return ""
        return min(self._cancelled_calls, default="")

    @property
    def was_skipped(self) -> bool:
        """Once the handler has ended: whether its replay has reached neither cancellation nor clean-up."""
        return not (self.is_in_place or self._cancelled_calls or self._has_skipped_wait)

    def sleep_note(self, timer: str, around: Iterable[str]) -> dict[str, bytes]:
        """The fields to store with a sleep. ``timer`` names the one that is stored as done, if any."""
        if self.is_cancelled:
            return {}
        at = [timer] if timer else []
        note = {"cleans_up": self.is_needed, "at": at, "around": sorted(around)}
        note["refused"] = [*self._refused.items()]  # orjson takes no enum as a key
        note |= {"named": True} if self.is_named else {}
        return {ASLEEP_NOTE: _encoded(note | {"results": self._count_results() + len(at)})}

    def interrupt(self, at: Iterable[str], around: Iterable[str]) -> None:
        """The attempt is cancelled in these unfinished calls, or in its replay."""
        if self.is_replaying:
            at, around = self._open.union(at), self._around.union(around)
        if self._interrupted is None and not self.is_cancelled:
            self._interrupted = {"at": sorted(at), "around": sorted(around)}

    def postpone(self) -> None:
        """A stop has refused a call. The task still owes it if it is cancelled before its next step."""
        if self.is_replaying:
            self.interrupt((), ())
        elif self._stopped_in:
            self.interrupt(self._stopped_in - self._stopped_around, self._stopped_around)

    def note_postponement(self, around: Iterable[str], *, is_in_wait: bool) -> None:
        """chronosd ends the attempt to repeat it. In an unfinished wait, that counts as a sleep there."""
        if self.is_replaying and not is_in_wait:
            return  # the note of the last sleep still holds
        self.is_needed |= self.is_named or (self.is_replaying and self._was_needed)
        self.is_replaying = False
        self.interrupt((), around)

    @property
    def is_owed(self) -> bool:
        """Whether a cancelled attempt has to be followed by another one, which cleans up."""
        return self._was_needed if self.is_replaying else self._interrupted is not None and self.is_needed

    def end(self) -> dict[str, bytes]:
        """The handler has raised. Returns the note of `interrupt`, or empties that of steps left running."""
        was_running, self._running = bool(self._running), set()
        if self._has_failed_after_stop and not self.is_in_place:
            self.interrupt((), ())
            self.is_needed = True
        if self._interrupted is None:
            return self.work_note() if was_running and not self.is_cancelled else {}
        refused = [*(self._expected if self.is_replaying else self._refused).items()]
        note = {"cleans_up": self.is_owed, **self._interrupted, "refused": refused}
        note |= {"named": True} if self.is_named or (self.is_replaying and self._was_named) else {}
        return {ASLEEP_NOTE: _encoded(note)}

    def failure_note(self, steps: Iterable[str], frames: Iterable[FrameType]) -> dict[str, bytes]:
        """The fields to store once an attempt has failed in ``steps``, with these frames around them."""
        if self.is_cancelled or (self.is_replaying and self._was_needed) or not names_cancellation(frames):
            return {}
        return _note_of_clean_up((), (), failed=sorted(steps))


class WatchedSleep(Sleep):
    """A sleep that notices the ``contextmanager`` functions through which it passes.

    Their frames are on no stack, and contextlib removes them from the traceback by assigning to it.
    """

    clean_up: CleanUp | None = None

    def __setattr__(self, name: str, value: object) -> None:
        if name == "__traceback__" and self.clean_up is not None:
            self.clean_up.note_code_around_wait(frame for frame, _ in walk_tb(self.__traceback__))
        super().__setattr__(name, value)


def has_clean_up(stored: Mapping[str, bytes]) -> bool:
    """Whether cancelling a task with these fields has to run its handler."""
    return bool(_read(stored, ASLEEP_NOTE).get("cleans_up"))


def names_cancellation(code: Iterable[FrameType | FunctionType]) -> bool:
    """Whether the code around a call may catch its cancellation. A sleep does not enter such a block."""
    sources = (
        (part.f_code, part.f_globals) if isinstance(part, FrameType) else (part.__code__, part.__globals__)
        for part in code
    )
    return any(
        not _CANCELLATIONS.isdisjoint(compiled.co_names)
        for compiled, module in sources
        if not str(module.get("__name__")).startswith(("chronosd.", "asyncio.", "anyio."))
    )


def is_cancellation(error: BaseException | None) -> bool:
    """Whether an exception is one with which a handler is cancelled."""
    return isinstance(error, asyncio.CancelledError | Interrupted)


def is_handling_cancellation() -> bool:
    """Whether this code runs in an ``except`` or ``finally`` block that a cancellation has led to."""
    return _follow_cancellation([sys.exception()])


def _follow_cancellation(errors: list[BaseException | None], *, or_sleep: bool = False) -> bool:
    for count, error in enumerate(errors):  # it grows meanwhile
        if is_cancellation(error) or (or_sleep and isinstance(error, Sleep)):
            return True
        if error is not None and count < _MAX_LINKS:
            errors += [
                error.__context__,
                *(error.exceptions if isinstance(error, BaseExceptionGroup) else ()),
            ]
    return False


def _note_of_clean_up(at: Iterable[str], around: Iterable[str], **more: object) -> dict[str, bytes]:
    return {ASLEEP_NOTE: _encoded({"cleans_up": True, "at": sorted(at), "around": sorted(around), **more})}


def _read(stored: Mapping[str, bytes], field: str) -> dict[str, Any]:
    return dict(orjson.loads(stored.get(field, FORGOTTEN)))


def _encoded(note: Mapping[str, Any]) -> bytes:
    return orjson.dumps(note) + b"\n"
