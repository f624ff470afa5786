"""Ends an attempt at a wait, and keeps its handler from having any effect after that.

A wait that blocked would not run the ``finally`` blocks around it. They do run here, so the attempt is
frozen: each later step, wait and cursor raises, and what the handler returns or raises is ignored.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import NoReturn

from chronosd.errors import RetryIn, Sleep
from chronosd.handlers.branches import Branch
from chronosd.handlers.outcome import Outcome, from_exception
from chronosd.handlers.parking import Parking, Work, enclosing_work, retrieve_exception


class Suspension:
    """Whether one attempt has ended at a wait, and how."""

    def __init__(self) -> None:
        self.root: Branch | None = None
        """The asyncio task that runs an async handler."""
        self._working: set[Work] = set()
        self.outcome: Outcome | None = None
        """The outcome of a frozen attempt, unless the worker has stopped it."""
        self.is_over = False
        """The handler has returned or raised. Branches that it has left behind may still run."""
        self._ending: BaseException | None = None
        self._parking: Parking | None = None

    @property
    def is_frozen(self) -> bool:
        return self._ending is not None

    def check(self) -> None:
        """Raises what has ended the attempt, if anything has."""
        if self._ending is not None:
            raise self._freeze([])

    def suspend(self, sleep: Sleep) -> NoReturn:
        """Ends the attempt at once, for code that cannot be parked."""
        raise self._freeze([sleep, *(self._parking.sleeps if self._parking else ())])

    def postpone(self, name: str, retry: RetryIn) -> NoReturn:
        """Ends the attempt so that it is repeated. The handler cannot take that for an error of the wait."""
        if self._ending is None:
            self._begin_ending(Sleep(name, 0.0), from_exception(retry))
        raise self._freeze([])

    def interrupt(self, error: BaseException) -> None:
        """The worker has stopped the handler within a wait, which the next attempt continues."""
        if self._ending is None:
            self._begin_ending(type(error)(*error.args), None)

    async def park(self, work: Work, sleep: Sleep) -> None:
        """See `Parking.park`."""
        self.check()
        if self.is_over:
            raise asyncio.CancelledError
        loop = asyncio.get_running_loop()
        if self._parking is None or self._parking.loop.is_closed():
            self._parking = Parking(self.root, self._working, self._freeze)
        if self._parking.loop is not loop:  # the handler runs another one in a thread
            self.suspend(sleep)
        await self._parking.park(work, sleep)

    def look_again(self) -> None:
        """Has the parked waits look for their events at once."""
        if self._parking is not None and self._parking.loop is asyncio.get_running_loop():
            self._parking.look_again()

    def work(self, field: str) -> Work:
        """Surrounds a step or wait."""
        return Work(field, self._working, self._work_ended)

    def enclosing_field(self) -> str:
        """`Work.field` of the step within which this code runs; empty outside steps."""
        work = enclosing_work(self._working)
        return "" if work is None else work.field

    def _work_ended(self) -> None:
        if (parking := self._parking) is not None:
            parking.note_progress()

    def close(self) -> None:
        """The handler has ended."""
        self.is_over = True
        parking, self._parking = self._parking, None  # they would keep each other and the task alive
        if parking is not None:
            parking.close()

    def _freeze(self, sleeps: list[Sleep]) -> BaseException:
        """Returns a new exception for each caller, because one that is raised collects a traceback."""
        if self._ending is None:
            sleep = _combined(sleeps)
            self._begin_ending(sleep, from_exception(sleep))
        if (work := enclosing_work(self._working)) is not None:
            for one in work.lineage():
                one.is_cut_short = True
        with suppress(RuntimeError):  # in a thread
            if (branch := asyncio.current_task()) is not None and branch is not self.root:
                branch.add_done_callback(retrieve_exception)
        ending = self._ending
        assert ending is not None
        if isinstance(ending, Sleep):
            return Sleep(ending.name, ending.delay_s, ending.wait, ending.others)
        return type(ending)(*ending.args)

    def _begin_ending(self, ending: BaseException, outcome: Outcome | None) -> None:
        self._ending, self.outcome = ending, outcome
        for work in list(self._working):
            work.is_cut_short |= work.parked > 0


def _combined(sleeps: list[Sleep]) -> Sleep:
    """One sleep that ends with the first of these.

    Of timers alone, the earliest is stored as done, so that an operator can end it early. Otherwise a child
    comes first: earlier versions wake a task for one event only, and a signal may depend on the child.
    """
    sleeps = [one for sleep in sleeps for one in (sleep, *sleep.others)]  # a race, and its options
    events = [one for one in sleeps if one.wait.has_event]
    if events:
        first = min(events, key=lambda one: (not one.wait.child, one.delay_s))
        delay_s = min(one.delay_s for one in sleeps)
    else:
        first = min(sleeps, key=lambda one: one.wait.until)
        delay_s = first.delay_s
    others = [one for one in sleeps if one is not first]
    return Sleep(first.name, delay_s, first.wait if events else None, others)
