"""Recognizes the tasks that only send a Celery message, whose completion must not look like a success.

A task from the form, a schedule or ``chronosd enqueue`` has the kind of a Celery task, but no message. Its
worker calls ``apply_async``. Nothing in its hash says so, but workers publish which kinds are Celery's.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property

from chronosd.errors import BrokerError
from chronosd.inspector.inspector import Inspector, ListedTask, TaskDetails
from chronosd.inspector.operations import declared_kinds
from chronosd.task import State
from chronosd.values.opaque import has_opaque, is_call

SENT_STATE = "sent to Celery"
"""What people read instead of the state completed."""


class Senders:
    """Reads Redis once at most, and not for a task whose arguments no sender could have."""

    def __init__(self, inspector: Inspector) -> None:
        self._inspector = inspector

    def is_sender(self, task: ListedTask | TaskDetails) -> bool:
        """Whether a task, in any state, only sends a message."""
        if isinstance(task, ListedTask):
            kind, has_message = task.kind, task.is_adapted
        elif task.message is not None:
            kind, has_message = task.message.kind, has_opaque(task.message.payload)
        else:
            return False
        return not has_message and (task.args is None or is_call(task.args)) and self.is_celery(kind)

    def has_sent(self, task: ListedTask | TaskDetails) -> bool:
        """Whether it is a completed sender."""
        return task.state is State.COMPLETED and self.is_sender(task)

    def is_celery(self, kind: str) -> bool:
        """Whether a kind is a task of Celery, so that a schedule's tasks of this kind are senders."""
        return kind in self._kinds

    @cached_property
    def _kinds(self) -> set[str]:
        try:
            return {name for name, kind in declared_kinds(self._inspector).items() if kind.is_adapted}
        except BrokerError:  # on a cluster, another node has them
            return set()


def sent_among(inspector: Inspector, tasks: Iterable[ListedTask]) -> set[tuple[str, str]]:
    """The queue and id of each completed sender."""
    return {(task.queue, task.id) for task in filter(Senders(inspector).has_sent, tasks)}
