"""Runs a client's calls for a task that may be on its way to Redis: in Django's transaction, or its outbox.

Such a task must not raise TaskNotFound, which programs take for a task that has finished.
"""

import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Literal, NamedTuple

from chronosd import framework
from chronosd.broker.tasks.cancel import Cancellation
from chronosd.client.core import Core
from chronosd.client.status import TaskStatus, WorkflowId, target_of
from chronosd.errors import TaskFailed, TaskNotFound
from chronosd.task import FINAL_SETS

type Cancels = Literal["task", "workflow"] | None
"""What a call cancels, if it is a cancellation."""

_RANDOM_ID = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[48][0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}")


class Unsent(NamedTuple):
    """What has become of a task that Redis did not know under its id."""

    withdrawn: int = 0
    """How many tasks a cancellation has withdrawn before they were sent."""
    sent_as: str = ""
    """The id under which the task was sent: its own, or that of the task into which it was merged."""


def uncommitted(task: WorkflowId, queue: str | None) -> Any:
    """Returns the task if it waits for the commit of this thread's Django transaction; otherwise None."""
    return framework.require().own_task(*target_of(task, queue)) if framework.transaction_depth() else None


def may_be_unsent(status: TaskStatus[Any]) -> bool:
    """Whether a task may be on its way although Redis has this status: none, or an earlier task's end."""
    return status.done and _may_be_reused(status.id) if status.state else not status.error


def _may_be_reused(task_id: str) -> bool:
    """An id that looks random is taken to be used only once, so that most ended tasks need no database."""
    return not _RANDOM_ID.match(task_id)


def reach[T](
    core: Core,
    task: WorkflowId,
    queue: str | None,
    call: Callable[[Any, str | None], T],
    cancels: Cancels = None,
    has_ended: Callable[[T], bool] = lambda _: False,
) -> T | Unsent:
    """Returns the result of ``call(task, queue)``, or else what a cancellation has withdrawn.

    If ``has_ended`` is true for the result, or the task has failed, a new task may have taken its id.
    Raises the errors of ``call`` and of `chronosd.framework.Framework.reach_unsent`.
    """

    def ask(is_known: bool = False) -> Unsent:
        project = framework.with_databases()
        if not project or not _is_worth_a_search(task, cancels, is_known):
            return Unsent()
        found: Unsent = project.reach_unsent(core, *target_of(task, queue), cancels, is_known)
        return found

    if uncommitted(task, queue):  # an earlier task may have had its id
        return ask()
    try:
        result = call(task, queue)
    except TaskNotFound:
        if (unsent := ask()).withdrawn:
            return unsent
        with suppress(TaskNotFound):
            if unsent.sent_as:
                return call(unsent.sent_as, target_of(task, queue)[1])
        raise
    except TaskFailed:
        ask(is_known=True)
        raise
    return unsent if has_ended(result) and (unsent := ask(is_known=True)).withdrawn else result


async def areach[T](
    core: Core,
    task: WorkflowId,
    queue: str | None,
    call: Callable[[Any, str | None], Awaitable[T]],
    cancels: Cancels = None,
    has_ended: Callable[[T], bool] = lambda _: False,
) -> T | Unsent:
    """The async form of `reach`."""
    if not (project := framework.with_databases()):
        return await call(task, queue)

    async def ask(is_known: bool = False) -> Unsent:
        if not _is_worth_a_search(task, cancels, is_known):
            return Unsent()
        found: Unsent = await project.look_up(
            project.reach_unsent, core, *target_of(task, queue), cancels, is_known
        )
        return found

    try:
        result = await call(task, queue)
    except TaskNotFound:
        if (unsent := await ask()).withdrawn:
            return unsent
        with suppress(TaskNotFound):
            if unsent.sent_as:
                return await call(unsent.sent_as, target_of(task, queue)[1])
        raise
    except TaskFailed:
        await ask(is_known=True)
        raise
    return unsent if has_ended(result) and (unsent := await ask(is_known=True)).withdrawn else result


def _is_worth_a_search(task: WorkflowId, cancels: Cancels, is_known: bool) -> bool:
    return not is_known or cancels is not None or _may_be_reused(target_of(task, None)[0])


def cancel_found_ended(result: Any) -> bool:
    """Whether a cancellation has found an ended task."""
    return result.done is Cancellation.ENDED


def watch_found_ended(result: Any) -> bool:
    """Whether a watch, given as its first state and progress and its further changes, finds an ended task."""
    (state, _), _ = result
    return state in FINAL_SETS
