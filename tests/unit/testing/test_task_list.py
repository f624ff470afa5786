"""A recording client finds ids and unique locks without a search, although a test may edit its list."""

import pytest

from chronosd import DuplicateTask, handler
from chronosd.testing import RecordingClient, task_list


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


@handler("task list:refresh", unique="1h")
def refresh(): ...


def test_a_repeated_unique_call_does_not_read_every_earlier_holder(monkeypatch):
    asked, is_unfinished = [], task_list.is_unfinished
    monkeypatch.setattr(task_list, "is_unfinished", lambda task: asked.append(task) or is_unfinished(task))
    client = RecordingClient(inline=True)
    for _ in range(100):
        client.enqueue(refresh.bind())
    assert len(client.enqueued) == 100
    assert len(asked) < 500


def test_a_task_holds_its_lock_only_while_it_is_listed():
    client = RecordingClient()
    for name in "ab":
        client.enqueue("sync", name, unique="1h")
    del client.enqueued[0]
    client.enqueue("sync", "a", unique="1h")
    with pytest.raises(DuplicateTask):
        client.enqueue("sync", "b", unique="1h")
