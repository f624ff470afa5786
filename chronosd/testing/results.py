"""The results, statuses and progress of a recording client's tasks and workflows."""

import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from chronosd.broker.admin.facts import TaskDetails
from chronosd.broker.commands import Attempts
from chronosd.broker.keys import Field
from chronosd.broker.tasks.cancel import CANCELLED
from chronosd.broker.tasks.output import Position, stored_output
from chronosd.broker.tasks.steps import Progress
from chronosd.broker.workflows.status import (
    checked_workflow_id,
    workflow_id,
)
from chronosd.broker.workflows.status_from_record import Reading
from chronosd.client.follower import Batch, batch_of
from chronosd.client.status import (
    TaskStatus,
    WorkflowId,
    removed,
    status_from_derived,
    target_of,
    value_of,
    workflow_text,
)
from chronosd.client.workflows.results import DerivedStatus
from chronosd.config.durations import span
from chronosd.errors import ResultTimeout, TaskFailed, TaskNotFound
from chronosd.handlers.outcome import Sleeping, Succeeded
from chronosd.task import State
from chronosd.testing.recorded import (
    last_error,
    state_of,
)
from chronosd.testing.task_list import TaskList
from chronosd.testing.waits import without_requests
from chronosd.testing.workflows import Workflows


class RecordedResults:
    """Answers a client's questions about recorded tasks, as Redis would."""

    def __init__(self, tasks: TaskList, workflows: Workflows, has_clock: Callable[[], bool]) -> None:
        self._tasks, self._workflows, self._has_clock = tasks, workflows, has_clock

    def reading(self, any_id: WorkflowId) -> Reading:
        """Returns the current state of the workflow that an id belongs to. Raises TaskNotFound."""
        root = checked_workflow_id(workflow_text(any_id))
        if root not in self._workflows.records:
            raise TaskNotFound(f"no chain or group {root!r} was enqueued")
        return self._workflows.read(self._workflows.records[root])

    def _derived_status(self, task: WorkflowId) -> DerivedStatus | None:
        """Returns the status of a workflow, or of a workflow's task that is not enqueued yet or is gone.

        Returns None for any other id.
        """
        any_id, _ = target_of(task, None)
        record = self._workflows.records.get(workflow_id(any_id))
        record = record and record.up_to(any_id)
        return DerivedStatus.of(any_id, self._workflows.read(record)) if record else None

    def _result_in_workflow(self, derived: DerivedStatus) -> bytes | None:
        return self._workflows.result(derived.reading) if derived.state is State.COMPLETED else None

    def result(self, task: WorkflowId, queue: str | None, type_: Any) -> Any:
        if derived := self._derived_status(task):
            if result := self._result_in_workflow(derived):
                return value_of(derived.id, result, type_)
            raise derived.why_no_result()
        self.raise_if_removed(task, queue, None)
        record = self._tasks.find(task, queue)
        task_id, state, error = record.id, state_of(record), last_error(record)
        if isinstance(record.outcome, Succeeded):
            if state is State.COMPLETED:
                return value_of(task_id, record.outcome.result, type_)
            raise TaskNotFound(
                f"task {task_id!r} has finished, but its result was not kept; enqueue it with `retention`"
            )
        if state is None:
            raise TaskNotFound(f"task {task_id!r} failed, and was deleted because of `discard`: {error}")
        if state is State.ARCHIVED:
            problem, is_cancelled = f"task {task_id!r} failed: {error}", record._ended_by == CANCELLED
            raise TaskFailed(problem, task_id=task_id, error=error, is_cancelled=is_cancelled)
        text = f"task {task_id!r} has not finished" + (f"; its last error is {error}" if error else "")
        if self._has_clock() and 0 < (due_in_s := record._due_at - time.time()) < math.inf:
            text += f"; it is due in {span(due_in_s)}, so call the clock's `advance`"
        cause = record.exception if isinstance(record.exception, Exception) else None
        raise ResultTimeout(text, task_id=task_id, state=state, error=error) from cause

    def raise_if_removed(self, task: WorkflowId, queue: str | None, kind: str | None) -> None:
        """Raises TaskRemoved if a cancellation has deleted the task, and it matches ``kind``."""
        task_id, queue = target_of(task, queue)
        record = self._tasks.removed.get(task_id)
        if record and queue in (None, record.queue) and kind in (None, record.kind):
            raise removed(task_id)

    def seen(self, task: WorkflowId, queue: str | None) -> tuple[State | None, Progress]:
        """Returns a task's state and progress for ``watch``, which yields just once on a recording client."""
        if derived := self._derived_status(task):
            return derived.state, derived.progress
        record = self._tasks.find(task, queue)
        return state_of(record), record.progress

    def fields(self, task: WorkflowId, queue: str | None) -> Mapping[str, bytes]:
        """Returns what a task's attempts have stored; nothing if its workflow has yet to enqueue it."""
        return {} if self._derived_status(task) else self._tasks.find(task, queue)._fields

    def status(self, task: WorkflowId, queue: str | None, type_: Any, kind: str | None) -> TaskStatus[Any]:
        task_id, queue = target_of(task, queue)
        if derived := self._derived_status(task_id):
            if any(kind not in (None, last.kind) for last in derived.reading.record.last_tasks):
                return TaskStatus(task_id)
            return status_from_derived(derived, self._result_in_workflow(derived), type_)
        try:
            record = self._tasks.find(task_id, queue)
        except TaskNotFound:
            return TaskStatus(task_id)
        state, progress = self.seen(task_id, queue)
        if state is None or kind not in (None, record.kind):
            return TaskStatus(task_id)
        started_at = record._started_at if state is State.ACTIVE else None
        status: TaskStatus[Any] = TaskStatus(
            task_id, state, progress, started_at=started_at, cancel_requested=record._ended_by == CANCELLED
        )
        if isinstance(record.outcome, Succeeded):
            result = record.outcome.result
            return replace(status, result=value_of(task_id, result, type_), raw_result=result)
        if isinstance(record.outcome, Sleeping) and state is State.RETRY and record._due_at:
            fields = {**record._fields, **record._after_sleep, Field.STATE: b"%d" % state}
            return replace(status, waits=TaskDetails.of_sleeping(fields, record._due_at).waits)
        return replace(status, error=last_error(record) or None)


@dataclass(frozen=True, slots=True)
class RecordedFollower:
    """Reads a recorded task's output without waiting. It implements `chronosd.client.follower.Follows`."""

    results: RecordedResults
    task: WorkflowId
    queue: str | None
    kind: str | None
    result: Callable[[], object]
    """Raises the error of a task that has not succeeded."""
    outage: None = None

    def next_batch(self, position: Position, heard_at: float, until: float) -> Attempts[Batch]:
        status = self.results.status(self.task, self.queue, None, self.kind)
        if status.state is None:
            self.results.raise_if_removed(self.task, self.queue, self.kind)
            raise TaskNotFound(f"no task {status.id!r} was enqueued and kept")
        head, pages = stored_output(self.results.fields(self.task, self.queue))
        batch = batch_of(status.id, status.state, position, head, pages[position.page :])
        if batch.pieces == [] and not batch.is_last:
            self.result()
        return without_requests(batch)
