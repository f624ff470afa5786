"""Runs a client's calls for a task that may be on its way to Redis: in Django's transaction, or its outbox.

Such a task must not raise TaskNotFound, which programs take for a task that has finished.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Literal

from chronosd import framework
from chronosd.broker.tasks.cancel import Cancellation
from chronosd.client.core import Core
from chronosd.client.status import WorkflowId, target_of
from chronosd.errors import TaskNotFound

type Cancels = Literal["task", "workflow"] | None
"""What a call cancels, if it is a cancellation."""


def uncommitted(task: WorkflowId, queue: str | None) -> Any:
    """Returns the task if it waits for the commit of this thread's Django transaction; otherwise None."""
    return framework.require().own_task(*target_of(task, queue)) if framework.transaction_depth() else None


def reach(
    core: Core, task: WorkflowId, queue: str | None, call: Callable[[], Any], cancels: Cancels = None
) -> Any:
    """Returns the result of a call that needs a task in Redis, or else the number of withdrawn tasks.

    Raises the errors of ``call`` and of `chronosd.framework.Framework.reach_unsent`.
    """

    def withdrawn() -> int:
        project = framework.with_databases()
        return project.reach_unsent(core, *target_of(task, queue), cancels) if project else 0

    if uncommitted(task, queue):  # an earlier task may have had its id
        return withdrawn()
    try:
        result = call()
    except TaskNotFound:
        if count := withdrawn():
            return count
        with suppress(TaskNotFound):  # it may have been sent just now
            if framework.with_databases():
                return call()
        raise
    return (_has_ended(result, cancels) and withdrawn()) or result


async def areach(
    core: Core,
    task: WorkflowId,
    queue: str | None,
    call: Callable[[], Awaitable[Any]],
    cancels: Cancels = None,
) -> Any:
    """The async form of `reach`."""
    if not (project := framework.with_databases()):
        return await call()

    async def withdrawn() -> int:
        return await project.in_own_thread(project.reach_unsent, core, *target_of(task, queue), cancels)

    try:
        result = await call()
    except TaskNotFound:
        if count := await withdrawn():
            return count
        with suppress(TaskNotFound):
            return await call()
        raise
    return (_has_ended(result, cancels) and await withdrawn()) or result


def _has_ended(result: Any, cancels: Cancels) -> bool:
    """Whether a cancellation has found an ended task, whose id a new task may have taken."""
    return cancels == "task" and result.done is Cancellation.ENDED
