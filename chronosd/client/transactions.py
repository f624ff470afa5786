"""The clients' side of Django's transactions, which `chronosd.contrib.django.transactions` implements.

An enqueue call may wait for a commit, so any other call may name a task that is still on its way to Redis.
Such a task must not raise TaskNotFound, which programs take for a task that has finished.
"""

from __future__ import annotations

import operator
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from importlib import import_module
from typing import Any, Literal, NamedTuple, Protocol, cast

from chronosd import framework
from chronosd.broker.commands import Attempts
from chronosd.broker.tasks.cancel import Cancellation
from chronosd.client.core import BaseClient, Core
from chronosd.client.draft import Draft, Given, TaskInfo
from chronosd.client.status import TaskStatus, WorkflowId, read_chosen_id, target_of
from chronosd.client.workflows import Chain, Group
from chronosd.errors import TaskFailed, TaskNotFound
from chronosd.handlers.kind import Call
from chronosd.headers import Headers
from chronosd.task import FINAL_SETS

type Cancels = Literal["task", "workflow"] | None
"""What a call cancels, if it is a cancellation."""

type _Async[T] = Callable[..., Awaitable[T]]


class Unsent(NamedTuple):
    """What has become of a task that Redis did not know under its id."""

    withdrawn: int = 0
    """How many tasks a cancellation has withdrawn before they were sent."""
    sent_as: str = ""
    """The id under which the task was sent: its own, or that of the task into which it was merged."""


class Transactions(Protocol):
    """The hooks through which clients use the calling thread's transactions, and the project's outboxes."""

    def joins(self, client: BaseClient, parts: Iterable[object]) -> bool:
        """Whether a client's call with these tasks, or this workflow, waits for the open transactions."""

    def join_task(self, core: Core, given: Given) -> TaskInfo:
        """Enqueues a task when the open transactions commit."""

    def join_many(self, core: Core, calls: Iterable[Call | Sequence[Any]]) -> list[TaskInfo]:
        """Enqueues the tasks of an ``enqueue_many`` call in the same way."""

    def join_workflow(self, core: Core, workflow: Chain | Group, headers: Headers | None) -> Draft:
        """Enqueues a chain, or a group that has tasks, in the same way. Returns its `draft_workflow`."""

    def enqueue_in_transaction(self, core: Core, alias: str, call: Call) -> TaskInfo:
        """Enqueues a task as part of the transaction of the database ``alias``."""

    def own_task(self, task_id: str, queue: str | None) -> object | None:
        """Returns the task with this id if it waits for the commit of the calling thread's transaction."""

    def may_wait(self, task_id: str) -> bool:
        """Whether the project has an outbox, or a transaction of this process has the task. Does no I/O."""

    def unsent_status(
        self, core: Core, known: TaskStatus[Any], queue: str | None, type_: Any, kind: str | None
    ) -> TaskStatus[Any]:
        """Returns the status of a task that is not in Redis under the id of ``known``; else ``known``."""

    def reach_unsent(
        self, core: Core, task_id: str, queue: str | None, cancels: Cancels, is_known: bool
    ) -> Unsent:
        """Looks for a task or workflow that is not in Redis under its id.

        If it waits for this thread's commit or for the relay, a call that ``cancels`` it withdraws it. Any
        other call raises InvalidTask before the commit, and BrokerUnavailable afterwards.
        ``is_known`` says that Redis has an ended task with this id.
        """

    def release_connections(self) -> None:
        """Closes the calling thread's database connections, except those in a transaction."""

    def is_awaited_in_transaction(self) -> bool:
        """Whether the thread that has the calling coroutine's database connections is in a transaction."""

    async def in_own_thread[T](self, function: Callable[[], T]) -> T:
        """Calls a function in the thread that has the calling coroutine's database connections."""

    async def look_up[T](self, function: Callable[[], T]) -> T:
        """Like `in_own_thread`, but uses another thread if that one is busy running the calling coroutine."""


@cache
def hooks() -> Transactions:
    """Loads and returns Django's hooks. Raises ImportError without Django."""
    return import_module("chronosd.contrib.django.transactions.hooks")


def is_uncommitted(task: WorkflowId, queue: str | None) -> bool:
    """Whether a task waits for the commit of this thread's Django transaction."""
    return bool(framework.transaction_depth() and hooks().own_task(*target_of(task, queue)))


def may_be_unsent(core: Core, status: TaskStatus[Any], queue: str | None) -> Attempts[bool]:
    """Whether a task may be on its way although Redis has this status: none, or an earlier task's end."""
    if status.state is None:
        return not status.error
    return status.done and (yield from _may_be_reused(core, status.id, queue))


def _may_be_reused(core: Core, task: WorkflowId, queue: str | None) -> Attempts[bool]:
    """Most ended tasks have a generated id, and need no database. A recorder's search needs none anyway."""
    task_id, name = target_of(task, queue)
    if not hooks().may_wait(task_id):
        return False
    return core.is_recording or (yield from read_chosen_id(core.settings, task_id, name))


@dataclass(frozen=True, slots=True)
class Reach:
    """Makes a client's call for a task that may be on its way to Redis.

    Args:
        has_ended: whether the call's result is that of an ended task, whose id a new task may have taken.
    """

    core: Core
    task: WorkflowId
    queue: str | None
    cancels: Cancels = None
    has_ended: Callable[[Any], bool] = lambda _: False

    def run[T](self, call: Callable[[Any, str | None], T]) -> T | Unsent:
        """Returns the result of ``call(task, queue)``, or else what a cancellation has withdrawn.

        Raises the errors of ``call`` and of `Transactions.reach_unsent`.
        """
        if not framework.has_databases():
            return call(self.task, self.queue)
        if is_uncommitted(self.task, self.queue):  # an earlier task may have had its id
            return self._search(is_known=False)
        try:
            self._run(_blocking(call), _blocking(self.core.drive), _blocking(operator.call)).send(None)
        except StopIteration as end:
            return cast("T | Unsent", end.value)
        raise AssertionError("blocking calls do not suspend")

    async def arun[T](self, call: Callable[[Any, str | None], Awaitable[T]]) -> T | Unsent:
        """The async form of `run`."""
        if not framework.has_databases():
            return await call(self.task, self.queue)
        return await self._run(call, self.core.adrive, hooks().look_up)

    async def _run[T](self, call: _Async[T], drive: _Async[bool], look_up: _Async[Unsent]) -> T | Unsent:
        async def search(*, is_known: bool) -> Unsent:
            if not is_known or self.cancels or await drive(_may_be_reused(self.core, self.task, self.queue)):
                return await look_up(partial(self._search, is_known=is_known))
            return Unsent()

        try:
            result = await call(self.task, self.queue)
        except TaskNotFound:
            if (unsent := await search(is_known=False)).withdrawn:
                return unsent
            with suppress(TaskNotFound):
                if unsent.sent_as:
                    return await call(unsent.sent_as, target_of(self.task, self.queue)[1])
            raise
        except TaskFailed:
            await search(is_known=True)
            raise
        if self.has_ended(result) and (unsent := await search(is_known=True)).withdrawn:
            return unsent
        return result

    def _search(self, *, is_known: bool) -> Unsent:
        return hooks().reach_unsent(self.core, *target_of(self.task, self.queue), self.cancels, is_known)


def _blocking[T](function: Callable[..., T]) -> _Async[T]:
    async def call(*args: Any) -> T:
        return function(*args)

    return call


def cancel_found_ended(result: Any) -> bool:
    """Whether a cancellation has found an ended task."""
    return result.done is Cancellation.ENDED


def watch_found_ended(result: Any) -> bool:
    """Whether a watch, given as its first state and progress and its further changes, finds an ended task."""
    (state, _), _ = result
    return state in FINAL_SETS
