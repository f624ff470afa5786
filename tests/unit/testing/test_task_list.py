"""A recording client finds ids and unique locks without a search, although a test may edit its list."""

import pytest

from chronosd import DuplicateTask
from chronosd.testing import RecordingClient


class CountedList(list):
    reads = 0

    def __iter__(self):
        self.reads += len(self)
        return super().__iter__()

    def __reversed__(self):
        self.reads += len(self)
        return super().__reversed__()


def test_unique_calls_do_not_read_the_whole_list():
    client = RecordingClient()
    client.enqueued = tasks = CountedList()
    for number in range(200):
        client.enqueue("sync", number, unique="1h", task_id=f"task {number}")
        with pytest.raises(DuplicateTask):
            client.enqueue("sync", number, unique="1h")
    assert (len(tasks), tasks.reads) == (200, 0)


def test_a_task_holds_its_lock_only_while_it_is_listed():
    client = RecordingClient()
    for name in "ab":
        client.enqueue("sync", name, unique="1h")
    del client.enqueued[0]
    client.enqueue("sync", "a", unique="1h")
    with pytest.raises(DuplicateTask):
        client.enqueue("sync", "b", unique="1h")
