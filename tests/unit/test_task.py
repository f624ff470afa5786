"""What a handler is given."""

from datetime import UTC, datetime

import pytest

from chronosd import task_uuid
from chronosd.task import Task
from chronosd.testing import RecordingClient


def test_the_deadline_is_an_aware_datetime() -> None:
    task = Task("id", "kind", "queue", {}, deadline_at=1_700_000_000.5)
    assert task.deadline == datetime(2023, 11, 14, 22, 13, 20, 500_000, tzinfo=UTC)
    assert Task("id", "kind", "queue", {}).deadline is None


def test_the_repr_does_not_show_the_arguments() -> None:
    assert "secret" not in repr(Task("id", "kind", "queue", {"password": "secret"}))


def test_a_task_takes_no_other_attribute() -> None:
    task = Task("id", "kind", "queue", {})
    with pytest.raises(AttributeError):
        task.retires = 3  # type: ignore[attr-defined]


def test_the_uuid_is_the_id_or_is_derived_from_it_in_the_same_way_forever() -> None:
    client = RecordingClient()
    info = client.enqueue("job")
    assert str(info.uuid) == info.id
    assert client.enqueued[0].uuid == task_uuid(info.uuid.hex) == info.uuid != task_uuid(info.id + "-")
    assert str(task_uuid("order:7")) == "0416c4bd-7228-5259-86c0-b84866a80a05"
    assert task_uuid(info.uuid) == info.uuid
    with pytest.raises(TypeError, match="task_id: expected str or UUID, got TaskInfo"):
        task_uuid(info)
