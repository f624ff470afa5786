"""Derives the answers of ``status``, ``watch`` and ``result`` from a workflow's record.

The record is used for the workflow as a whole, and for those of its tasks that are not stored.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

from chronosd.broker.tasks.steps import Progress
from chronosd.errors import ChronosError, ResultTimeout, TaskFailed, TaskNotFound, TaskRemoved
from chronosd.task import State

if TYPE_CHECKING:
    from chronosd.broker.workflows.status_from_record import Failure, Reading


@dataclass(frozen=True, slots=True)
class DerivedStatus:
    """The status of a workflow, or of one of its tasks that is not stored, as derived from its record."""

    id: str
    reading: Reading
    state: State | None
    failure: Failure | None = None

    @classmethod
    def of(cls, any_id: str, reading: Reading) -> Self | None:
        """Derives the status of a workflow or one of its tasks; None if the task has its own hash.

        ``reading`` is the workflow's state. For a task, it must exclude later tasks: see `Record.up_to`.
        """
        failure = reading.failure
        if any_id == reading.record.id:
            if failure:
                return cls(any_id, reading, State.ARCHIVED if failure.is_dead_letter else None, failure)
            return cls(any_id, reading, State.ACTIVE if reading.is_running else State.COMPLETED)
        if any_id in reading.facts.states:
            return None
        label = reading.labels[any_id]
        if label == "ended":
            return cls(any_id, reading, None)
        if label in ("cancelled", "discarded"):
            return cls(any_id, reading, None, reading.failure_of(any_id))
        return cls(any_id, reading, State.PENDING, failure)

    @property
    def progress(self) -> Progress:
        return self.reading.progress if self.id == self.reading.record.id else Progress()

    @property
    def error(self) -> str | None:
        return self.failure.error if self.failure else None

    @property
    def is_unfinished(self) -> bool:
        """Whether `Client.result` should keep waiting, because a result may still come.

        That includes a task whose workflow is blocked by an earlier dead letter, which an operator may rerun.
        """
        return self.state in (State.PENDING, State.ACTIVE)

    def why_no_result(self, hint: str = "") -> ChronosError:
        """Returns the error that `Client.result` raises after a timeout, a failure, or a lost result.

        ``hint`` is appended to the message if the workflow still runs, or has not yet reached the wanted
        task.
        """
        name = f"{'workflow' if self.id == self.reading.record.id else 'task'} {self.id!r}"
        if self.state is State.PENDING:
            return self._not_enqueued(name, hint)
        if self.state is State.ACTIVE:
            done = f"{self.progress.done} of {self.progress.total} tasks have succeeded"
            return ResultTimeout(f"{name} is still running: {done}{hint}", task_id=self.id, state=self.state)
        if self.failure is None:
            whose = "its last task" if self.state else "it"
            whose = "each member of its last group" if self.reading.record.ends_with_group else whose
            return TaskNotFound(
                f"{name} has finished, but its result was not kept; give {whose} a `retention`,"
                " and check the server's memory and `janitor.max_completed`"
            )
        task_id, error, is_dead_letter, is_cancelled = self.failure
        where = "" if task_id == self.id else f" at task {task_id!r}"
        error_type = TaskFailed if is_dead_letter else TaskRemoved
        message = f"{name} failed{where}: {error}"
        return error_type(message, task_id=task_id, error=error, is_cancelled=is_cancelled)

    def _not_enqueued(self, name: str, hint: str) -> ChronosError:
        if self.failure:
            reason = f"it waits for a rerun of the dead letter {self.failure.task_id!r}: {self.failure.error}"
        elif len(self.reading.labels) == 1:
            reason = "no daemon has delivered it to its node of the cluster"
            return ResultTimeout(f"{name} is still pending: {reason}", task_id=self.id, state=self.state)
        elif self.id.removesuffix(":cb") in self.reading.facts.open_groups:
            reason = f"its group is still waiting for members{hint}"
        else:
            reason = f"its chain has not reached it{hint}"
        return TaskNotFound(f"{name} is not enqueued yet: {reason}")
