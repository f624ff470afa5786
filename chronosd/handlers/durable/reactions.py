"""Finds the steps that a handler begins after a step's error, and that may therefore undo its work.

Any later step or child counts, also outside the error's ``except`` block, with these exceptions:

- a step of a branch or thread that was already running, because it has not got the error;
- the steps after a loop has come round, unless their call site is new and the failed one does not recur;
- a step of the same round that the loop has also begun without an error before it.

Steps are told apart by their call sites. Where the order of the calls leaves doubt, a step counts.
"""

import asyncio
import threading
import traceback
import weakref
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Any

from chronosd.handlers.durable.branches import Branch
from chronosd.handlers.durable.caught_errors import current_branch, has_ended
from chronosd.handlers.frames import calls_handlers


@dataclass(slots=True, eq=False)
class Sequel:
    """The steps that have followed one error."""

    call_site: Hashable
    branch: weakref.ref[object]
    number: int
    """The number of errors before this one."""
    same_round: dict[Hashable, str] = field(default_factory=dict)
    """The names of the steps that began before a loop came round to the failed step, by call site."""
    after_loop: str = ""
    """The name of the first step at a new call site since the loop last came round."""


class Reactions:
    """Watches the order of one attempt's errors and steps."""

    def __init__(self) -> None:
        self._errors = 0
        self._in_round: list[Sequel] = []
        """The errors whose loop has not come round, which includes all errors outside loops."""
        self._looped: list[Sequel] = []
        self._after_loop: dict[Hashable, list[Sequel]] = {}
        self._call_sites: dict[Hashable, int] = {}
        """Numbers the call sites in the order of their first steps."""
        self._regular: set[Hashable] = set()
        """The call sites at which a step has begun in a round without an error."""
        self._errors_before = weakref.WeakKeyDictionary[Any, int]()
        """For each branch, the number of errors before it was first seen."""

    def note_error(self, call_site: Hashable) -> Sequel:
        """Records that a step has raised an error in the current branch."""
        branch = current_branch()
        for running in asyncio.all_tasks() if isinstance(branch, asyncio.Task) else threading.enumerate():
            self._errors_before.setdefault(running, self._errors)
        sequel = Sequel(call_site, weakref.ref(branch), self._errors)
        self._errors += 1
        self._in_round.append(sequel)
        return sequel

    def note_answered(self, sequel: Sequel) -> None:
        """Records that the error's own block has begun a step, so that later steps need no explanation."""
        self._in_round = [other for other in self._in_round if other is not sequel]

    def note_step(self, name: str, call_site: Hashable, root: Branch | None) -> None:
        """Records that a step or child begins. ``root`` is the asyncio task that runs an async handler."""
        call_site = name if call_site is None else call_site  # a child has none
        is_new = call_site not in self._call_sites
        self._call_sites.setdefault(call_site, len(self._call_sites))
        if not self._errors:
            self._regular.add(call_site)
            return
        branch = current_branch()
        errors_before = self._errors_before.setdefault(branch, self._errors)
        is_handler = branch is root or (root is None and _is_handlers_thread())

        def is_known(sequel: Sequel) -> bool:
            failed = sequel.branch()
            may_know = is_handler or errors_before > sequel.number
            return failed is branch or (may_know and (failed is root or _has_passed_on(failed)))

        for sequel in self._after_loop.pop(call_site, ()):
            sequel.after_loop = ""
        for sequel in filter(is_known, self._looped if is_new else ()):
            # A thread of a pool that has gone on to its next item has left the error behind.
            if not sequel.after_loop and (is_handler or root is not None or branch is not sequel.branch()):
                sequel.after_loop = name
                self._after_loop.setdefault(sequel.call_site, []).append(sequel)
        is_regular = True
        for sequel in list(filter(is_known, self._in_round)):
            if self._comes_round(call_site, sequel):
                self._in_round.remove(sequel)
                self._looped.append(sequel)
            else:
                sequel.same_round.setdefault(call_site, name)
                is_regular = False
        if is_regular:
            self._regular.add(call_site)

    def _comes_round(self, call_site: Hashable, sequel: Sequel) -> bool:
        """Whether a step is at the failed step's call site, or at one that usually precedes it."""
        is_earlier = self._call_sites[call_site] < self._call_sites.get(sequel.call_site, 0)
        return call_site == sequel.call_site or (is_earlier and call_site in self._regular)

    def step_after(self, sequel: Sequel) -> str:
        """Returns the name of a step that may be a reaction to the error; empty if there is none."""
        names = (name for call_site, name in sequel.same_round.items() if call_site not in self._regular)
        return next(names, sequel.after_loop)

    @property
    def has_steps(self) -> bool:
        """Whether the attempt has begun a step or child."""
        return bool(self._call_sites)


def _is_handlers_thread() -> bool:
    return any(calls_handlers(frame) for frame, _ in traceback.walk_stack(None))


def _has_passed_on(branch: object) -> bool:
    """Whether a failed branch has ended, and its exception, if any, has been retrieved."""
    return has_ended(branch) and not getattr(branch, "_log_traceback", False)
