"""Recording clients are clients: they inherit every method, and never reach a server."""

import asyncio

import pytest

from chronosd import AsyncClient, Client, Inspector, RetryIn, State, connect, default_async_client
from chronosd.testing import AsyncRecordingClient, RecordingClient, Succeeded


@pytest.mark.parametrize(
    ("recording", "real"), [(RecordingClient, Client), (AsyncRecordingClient, AsyncClient)]
)
def test_a_recording_client_inherits_the_methods_of_the_real_one(recording, real):
    assert isinstance(recording(), real)
    methods = [name for name in vars(real) if not name.startswith("_")]
    assert "enqueue" in methods
    assert [name for name in methods if getattr(recording, name) is not getattr(real, name)] == []
    assert repr(recording()).startswith(f"{recording.__name__}(")


def test_an_assigned_list_is_shared_with_the_async_counterpart():
    with connect(RecordingClient()) as client:
        client.enqueue("first")
        client.enqueued = []
        asyncio.run(default_async_client().enqueue("second"))
        assert [task.kind for task in client.enqueued] == ["second"]
        assert default_async_client().enqueued is client.enqueued


def test_a_handler_gets_the_client_that_a_worker_would_give_it():
    async def parent(task):
        await task.client.enqueue("child")

    def child(task):
        assert isinstance(task.client, Client)

    client = RecordingClient(inline=True, handlers={"parent": parent, "child": child})
    client.enqueue("parent")
    assert [(task.kind, task.outcome) for task in client.enqueued] == [
        ("parent", Succeeded()),
        ("child", Succeeded()),
    ]


def test_a_recording_client_cannot_share_a_real_one():
    with (
        Client("redis://127.0.0.1:1") as real,
        pytest.raises(TypeError, match="only another recording client"),
    ):
        RecordingClient.sharing(real)


def test_an_inspector_cannot_share_a_recording_client():
    with pytest.raises(TypeError, match="needs a server"):
        Inspector.sharing(RecordingClient())


def test_unfinished_lists_the_recorded_tasks_of_a_key_that_have_not_ended():
    def nap(task):
        raise RetryIn("1h", charge=False)

    recording = RecordingClient()
    later = recording.enqueue("k", {"n": 1}, key=7, queue="mail", delay="1h", priority=2)
    now = recording.enqueue("k", key="7")
    recording.cancel(recording.enqueue("k", key=7))
    recording.enqueue("k", key=8)
    first, second = recording.unfinished(key=7)
    assert (first.id, first.queue, first.kind, first.state) == (later.id, "mail", "k", State.SCHEDULED)
    assert (first.args, first.key, first.priority) == ({"n": 1}, "7", 2)
    assert first.at == pytest.approx(first.enqueued_at + 3600, abs=60)
    assert (second.id, second.state, second.at) == (now.id, State.PENDING, None)
    assert recording.unfinished(key=7, queue="mail") == [first]

    inline = RecordingClient(inline=True, handlers={"nap": nap, "k": lambda task: None})
    inline.enqueue("k", key=7)
    napping = inline.enqueue("nap", key=7)
    assert [(task.id, task.state) for task in inline.unfinished(key=7)] == [(napping.id, State.RETRY)]
