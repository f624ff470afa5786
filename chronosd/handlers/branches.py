"""Finds the asyncio tasks of an attempt, its branches, and tells whether they can go on without a wait.

A task factory would slow down every handler, and asyncio has no public way to ask what a task waits for. So
this module reads private attributes and frames, and no other one does. Whatever it does not recognise counts
as busy, which only delays a sleep.
"""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Collection, Iterable, Iterator
from contextvars import Context
from functools import cached_property
from types import FrameType, MethodType
from typing import Any, TypeAlias

from chronosd.task import Task, running_task

Branch: TypeAlias = "asyncio.Task[Any]"

_PRIMITIVES = (asyncio.Lock, asyncio.Semaphore, asyncio.Event, asyncio.Condition, asyncio.Queue)
_JOINS = {"_wait": "fs", "wait_for": "fut", "_cancel_and_wait": "fut"}
"""Functions of asyncio that wait for futures, and the variable that holds those."""

_MAX_FRAMES = 200
_MAX_MEMBERS = 100


def branches_of(task: Task[Any]) -> list[Branch]:
    """The unfinished asyncio tasks of the running loop that were started within an attempt."""
    return [one for one in asyncio.all_tasks() if (own := _context(one)) and own.get(running_task) is task]


def _context(branch: Branch) -> Context | None:
    if get_context := getattr(branch, "get_context", None):  # since Python 3.12
        context: Context = get_context()
        return context
    held = [getattr(branch, "_context", None), *gc.get_referents(branch)]
    return next((one for one in held if isinstance(one, Context)), None)


class Snapshot:
    """What the branches of an attempt wait for at one moment.

    Args:
        parked: the branches that are suspended in a wait of chronosd.
    """

    def __init__(self, branches: Iterable[Branch], parked: Collection[Branch]) -> None:
        self._parked = parked
        self.awaited = {one: _awaited(one) for one in branches if not one.done()}
        """The future that each branch is suspended on; None if it is ready to run."""
        self._joined = {one: _joined(one) for one in self.awaited if one not in parked}

    def busy(self) -> list[Branch]:
        """The branches that may go on although no wait ends."""
        return [one for one in self._joined if not self._is_at_rest(one)]

    def _is_at_rest(self, branch: Branch) -> bool:
        if self.awaited[branch] is None:
            return False
        if (primitive := _primitive(branch)) is not None:
            return id(primitive) in self._shared
        joined = self._joined[branch]
        return bool(joined) and all(one in self.awaited for one in joined)

    @cached_property
    def _shared(self) -> set[int]:
        """The ids of what the code around the waits refers to. Another task may release any other lock."""
        frames = (frame for one in self.leading_to_waits() for frame in _frames(one))
        return {id(one) for frame in frames for one in _referred(frame) if isinstance(one, _PRIMITIVES)}

    def leading_to_waits(self) -> set[Branch]:
        """The parked branches, and those that wait for them, directly or not."""
        found = {one for one in self.awaited if one in self._parked}
        while more := {one for one, ends in self._joined.items() if one not in found and found & set(ends)}:
            found |= more
        return found

    def races(self) -> set[str]:
        """The constructs around the waits whose outcome depends on timing, and so differs in a replay."""
        found = set()
        for branch in self.leading_to_waits():
            of_branch = [
                race for frame, owner in _frames_with_owners(branch) if (race := _race(frame, owner))
            ]
            found.update(of_branch[:1])  # `wait_for` uses `timeout`
        return found

    def owned_by(self, root: Branch) -> list[Branch]:
        """The branches that end with the handler. None of them is a library's.

        They lead to a wait, are at rest and known to a variable of the code around a wait, or are awaited by
        one of these.
        """
        leading = self.leading_to_waits() | {root}
        known = {id(one) for branch in leading for frame in _frames(branch) for one in _variables(frame)}
        in_backoff = [
            one for one in self._joined if self._is_at_rest(one) and {id(one), id(_primitive(one))} & known
        ]
        owned, seen = [*dict.fromkeys([root, *leading, *in_backoff])], {*leading, *in_backoff}
        for branch in owned:  # it grows meanwhile
            for one in self._joined.get(branch, ()):
                if isinstance(one, asyncio.Task) and one in self.awaited and one not in seen:
                    seen.add(one)
                    owned.append(one)
        return owned


def position(branch: Branch) -> str:
    """The name of a branch's coroutine, for the log."""
    return str(getattr(branch.get_coro(), "__qualname__", branch.get_name()))


def _awaited(branch: Branch) -> asyncio.Future[Any] | None:
    future = getattr(branch, "_fut_waiter", None)
    return None if future is None or future.done() else future


def _joined(branch: Branch) -> list[asyncio.Future[Any]]:
    """The unfinished futures whose end a branch waits for."""
    awaited = _awaited(branch)
    if awaited is None:
        return []
    waiting, found = list(_joined_by_frames(branch) or [awaited]), []
    while waiting:
        one = waiting.pop()
        if (children := getattr(one, "_children", None)) is not None:  # the future of `gather`
            waiting.extend(children)
        elif shielded := _shielded(one):
            waiting.extend(shielded)
        elif not one.done():
            found.append(one)
    return found


def _joined_by_frames(branch: Branch) -> Iterable[asyncio.Future[Any]]:
    for frame in _frames(branch):
        if not _is_of_asyncio(frame):
            continue
        name, variables = frame.f_code.co_name, frame.f_locals
        own = variables.get("self")
        if type(own).__name__ == "TaskGroup" or isinstance(own, asyncio.TaskGroup):  # also that of anyio
            return getattr(own, "_tasks", ())
        if name == "_wait_for_one":  # as_completed: a function until Python 3.12, then a class
            return getattr(own, "_todo", None) or _reporting_to(variables.get("done"))
        held = variables.get(_JOINS.get(name, ""))
        if asyncio.isfuture(held):
            return [held]
        if isinstance(held, set | list):
            return held
    return ()


def _race(frame: FrameType, owner: object) -> str:
    """The name of the race or time limit in which a frame is suspended; empty if there is none."""
    name = frame.f_code.co_name
    if _is_of_asyncio(frame):
        variables = frame.f_locals
        if name == "_wait_for_one":
            return "asyncio.as_completed"
        if name in ("wait", "wait_for") and variables.get("timeout") is not None:
            return f"the timeout of asyncio.{name}"
        if name == "wait" and variables.get("return_when") == asyncio.FIRST_COMPLETED:
            return "asyncio.wait"
        return ""
    # An open `with` block keeps its context manager, or the bound exit method, on the coroutine's stack.
    for held in gc.get_referents(owner, frame):
        manager = held.__self__ if type(held) is MethodType else held
        if type(manager) is asyncio.Timeout and manager.when() is not None and "active" in repr(manager):
            return "asyncio.timeout"
    return ""


def _shielded(future: asyncio.Future[Any]) -> list[asyncio.Future[Any]]:
    """What ``shield`` has wrapped in this future."""
    held = _held_by_callbacks(future, "shield.<locals>._outer_done_callback")
    return [one for one in held if asyncio.isfuture(one) and one is not future]


def _reporting_to(queue: object) -> list[Branch]:
    """The tasks whose results ``as_completed`` collects in this queue."""
    callback = "as_completed.<locals>._on_completion"
    return [
        one for one in asyncio.all_tasks() if any(held is queue for held in _held_by_callbacks(one, callback))
    ]


def _held_by_callbacks(future: asyncio.Future[Any], name: str) -> Iterator[object]:
    """The variables in the closures of a future's done callbacks with this qualified name."""
    for callback, _ in getattr(future, "_callbacks", None) or ():
        if getattr(callback, "__qualname__", "") == name:
            yield from gc.get_referents(*callback.__closure__ or ())


def _primitive(branch: Branch) -> object | None:
    """The lock, semaphore, event, condition or queue that a branch waits for."""
    owners = (frame.f_locals.get("self") for frame in _frames(branch) if _is_of_asyncio(frame))
    return next((one for one in owners if isinstance(one, _PRIMITIVES)), None)


def _variables(frame: FrameType) -> Iterator[object]:
    """The variables of a frame that are not None, and the members of those that are collections."""
    for value in frame.f_locals.values():
        members = gc.get_referents(value)[:_MAX_MEMBERS] if type(value) in (list, tuple, set, dict) else ()
        yield from (one for one in (value, *members) if one is not None)


def _referred(frame: FrameType) -> Iterator[object]:
    """The variables of a frame, their attributes, and the globals that its code names."""
    for value in frame.f_locals.values():
        yield value
        if not isinstance(value, type):
            for held in gc.get_referents(value)[
                :_MAX_MEMBERS
            ]:  # unlike getattr, this runs no code of the object
                yield from held.values() if type(held) is dict else (held,)
    yield from map(frame.f_globals.get, frame.f_code.co_names)


def _is_of_asyncio(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).startswith(("asyncio.", "anyio._backends._asyncio"))


def _frames(branch: Branch) -> Iterator[FrameType]:
    """The frames of a suspended branch, from the outermost."""
    return (frame for frame, _ in _frames_with_owners(branch))


def _frames_with_owners(branch: Branch) -> Iterator[tuple[FrameType, object]]:
    """The same, each with its coroutine or generator."""
    one: Any = branch.get_coro()
    for _ in range(_MAX_FRAMES):
        if one is None:
            return
        frame = getattr(one, "cr_frame", None) or getattr(one, "gi_frame", None)
        frame = frame or getattr(one, "ag_frame", None)
        if frame is None:  # a wrapper in C, such as the awaitable of an async generator
            inner = (held for held in gc.get_referents(one) if _is_resumable(held))
            one = None if asyncio.isfuture(one) else next(inner, None)
            continue
        yield frame, one
        one = getattr(one, "cr_await", None) or getattr(one, "ag_await", getattr(one, "gi_yieldfrom", None))
        if one is None and frame.f_code.co_name == "stepped":  # chronosd.worker.execution.stepping
            one = frame.f_locals.get("coroutine")


def _is_resumable(value: object) -> bool:
    return hasattr(type(value), "cr_frame") or hasattr(type(value), "ag_frame")
