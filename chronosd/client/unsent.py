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
from chronosd.errors import TaskNotFound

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
    """Whether a task may be on its way although Redis has this status: none, or an earlier task's end.

    An id that looks random is taken to be used only once, so that most ended tasks cost no query.
    """
    if status.state is None:
        return not status.error
    return status.done and not _RANDOM_ID.match(status.id)


def reach[T](
    core: Core,
    task: WorkflowId,
    queue: str | None,
    call: Callable[[Any, str | None], T],
    cancels: Cancels = None,
) -> T | Unsent:
    """Returns the result of ``call(task, queue)``, or else what a cancellation has withdrawn.

    Raises the errors of ``call`` and of `chronosd.framework.Framework.reach_unsent`.
    """

    def ask() -> Unsent:
        project = framework.with_databases()
        return project.reach_unsent(core, *target_of(task, queue), cancels) if project else Unsent()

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
    return unsent if _has_ended(result, cancels) and (unsent := ask()).withdrawn else result


async def areach[T](
    core: Core,
    task: WorkflowId,
    queue: str | None,
    call: Callable[[Any, str | None], Awaitable[T]],
    cancels: Cancels = None,
) -> T | Unsent:
    """The async form of `reach`."""
    if not (project := framework.with_databases()):
        return await call(task, queue)

    async def ask() -> Unsent:
        found: Unsent = await project.in_own_thread(
            project.reach_unsent, core, *target_of(task, queue), cancels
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
    return unsent if _has_ended(result, cancels) and (unsent := await ask()).withdrawn else result


def _has_ended(result: Any, cancels: Cancels) -> bool:
    """Whether a cancellation has found an ended task, whose id a new task may have taken."""
    return cancels == "task" and result.done is Cancellation.ENDED
