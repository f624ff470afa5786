"""An inline task that is cancelled in a wait or a retry cleans up, as it does in a worker."""

import asyncio

import pytest

from chronosd import Interrupted, RetryIn, State, current_task, handler
from chronosd.broker.tasks.cancel import Cancellation
from chronosd.testing import RecordingClient

released: list[str] = []


@handler("inline clean-up:child")
def child() -> None:
    try:
        current_task().sleep("nap", "1h")
    finally:
        current_task().step("release", released.append, "child")


@handler("inline clean-up:parent")
async def parent() -> None:
    task = current_task()
    try:
        await asyncio.gather(task.run("child", child.bind()), task.wait_for("go", timeout=None))
    finally:
        await task.step("release", released.append, "parent")


@handler("inline clean-up:polling")
def polling() -> None:
    def poll() -> None:
        raise RetryIn("1m", charge=False)

    try:
        current_task().step("poll", poll)
    except Interrupted:
        current_task().step("release", released.append, "polling")


@pytest.mark.parametrize(
    ("function", "expected"), [(child, ["child"]), (parent, ["child", "parent"]), (polling, ["polling"])]
)
def test_cancel_runs_the_clean_up(function, expected):
    released.clear()
    client = RecordingClient(inline=True, raise_errors=True)
    task = client.enqueue(function.bind())
    assert client.cancel(task) is Cancellation.MARKED
    status = client.status(task)
    assert (released, status.state, status.error) == (expected, State.ARCHIVED, "cancelled")
