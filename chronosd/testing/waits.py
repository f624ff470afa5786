"""The subtasks and signals of a recording client: does in memory what broker/workflows/waiting.py does."""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import suppress
from typing import Any, TypeVar

from chronosd.broker.commands import Procedure
from chronosd.broker.key_limits import KeyLimits
from chronosd.broker.keys import Field
from chronosd.broker.tasks.steps import Wait, awaited_events, is_error_field
from chronosd.broker.workflows.reading import Reading
from chronosd.broker.workflows.record import Record
from chronosd.broker.workflows.status import workflow_id
from chronosd.client.waiting import Waits
from chronosd.errors import TaskNotFound
from chronosd.handlers.outcome import Sleeping
from chronosd.task import FINAL_SETS, Task
from chronosd.testing.recorded import Recorded, state_of
from chronosd.testing.workflows import Workflows
from chronosd.values.payload import decode_args

T = TypeVar("T")


def without_requests(result: T) -> Generator[Any, Any, T]:
    """A procedure that has its result at once."""
    yield from ()
    return result


class RecordedWaits(Waits):
    """Stores signals with recorded tasks, and collects the tasks that are woken for another inline attempt.

    Args:
        find: returns the task with an id, in a queue or in any. Raises TaskNotFound.
        key_limits: those of a queue, if the client has a configuration.
    """

    def __init__(
        self,
        workflows: Workflows,
        find: Callable[[str, str | None], Recorded],
        key_limits: Callable[[str], KeyLimits | None],
    ) -> None:
        self._workflows, self._find, self._key_limits = workflows, find, key_limits
        self._woken: list[Recorded] = []

    def take_woken(self) -> list[Recorded]:
        """The tasks that were woken since the last call."""
        woken, self._woken = self._woken, []
        return woken

    def run_soon(self, records: Sequence[Recorded]) -> None:
        """Has tasks run together with those that were woken."""
        self._woken += records

    def put_to_sleep(self, record: Recorded, outcome: Sleeping) -> None:
        """Stores the waits with which an attempt has ended. An empty value deletes its field."""
        for field, value in {Field.AWAITS: b"", Field.AWAITS_ANY: b"", **outcome.fields}.items():
            if value:
                record._fields[field] = value
            else:
                record._fields.pop(field, None)
        for event in awaited_events(record._fields):  # it may have happened during the attempt
            if event in record._fields:
                self._wake(record, event)
            elif not event.startswith(Field.SIGNAL):
                self.wake_parent(event)

    def wake_parent(self, task_id: str) -> None:
        """Wakes the task that waits for this task's workflow, if that has ended."""
        if parent := self._workflows.parent_of(task_id):
            child = self._workflows.records[workflow_id(task_id)]
            with suppress(TaskNotFound):  # cancelled, or run by `chronosd.testing.run`
                record = self._find(parent.task_id, parent.queue)
                if Field.AWAITS in record._fields and not self._workflows.read(child).is_running:
                    self._wake(record, child.id)

    def running_children(self, record: Recorded) -> Iterator[Reading]:
        for wait in [Wait.of(raw) for name, raw in record._fields.items() if not is_error_field(name)]:
            child = wait and self._workflows.records.get(wait.child)
            if child and (reading := self._workflows.read(child)).is_running:
                yield reading

    def _wake(self, record: Recorded, event: str) -> None:
        if event in awaited_events(record._fields):
            del record._fields[Field.AWAITS]
            record._fields.pop(Field.AWAITS_ANY, None)
            self._woken.append(record)

    def send_signal(self, task_id: str, queue: str | None, name: str, value: bytes) -> Procedure[str]:
        try:
            return without_requests(
                self._store_signal(self._find(task_id, queue), Field.SIGNAL + name, value)
            )
        except TaskNotFound:
            return without_requests("absent")

    def _store_signal(self, record: Recorded, field: str, value: bytes) -> str:
        state = state_of(record)
        if state is None or state in FINAL_SETS:
            return state.label if state else "absent"
        if field in record._fields:
            return "timed out" if record._fields[field] == b"null" else "duplicate"
        name = field.removeprefix(Field.SIGNAL)
        wait = Wait.of(record._fields.get(Field.STEP + name, b""))
        if wait and 0 < wait.until <= time.time():
            return "timed out"
        record._fields[field] = value
        record.signals[name] = decode_args(value)
        self._wake(record, field)
        return "stored"

    def read_signal(self, task: Task[Any], name: str, *, is_last: bool) -> Procedure[bytes | None]:
        fields: dict[str, bytes] = {}
        with suppress(TaskNotFound):
            fields = self._find(task.id, task.queue)._fields
        if is_last:
            fields.setdefault(Field.SIGNAL + name, b"null")
        return without_requests(fields.get(Field.SIGNAL + name))

    def drop_signal(self, task: Task[Any], name: str, value: bytes) -> Procedure[None]:
        with suppress(TaskNotFound):
            record = self._find(task.id, task.queue)
            if record._fields.get(Field.SIGNAL + name) == value:
                del record._fields[Field.SIGNAL + name]
                record.signals.pop(name, None)
        return without_requests(None)

    def find_record(self, any_id: str, near: Sequence[str]) -> Procedure[Record | None]:
        return without_requests(self._workflows.records.get(workflow_id(any_id)))

    def read_child(self, record: Record) -> Procedure[Reading]:
        return without_requests(self._workflows.read(record))

    def read_result(self, child: Reading) -> Procedure[bytes | None]:
        return without_requests(self._workflows.result(child))

    def holds_ordered_key(self, task: Task[Any]) -> Procedure[bool]:
        limits = self._key_limits(task.queue)
        return without_requests(bool(limits and limits.limit_of(task.key or "").ordered))
