"""Code of the users' that runs around a handler: validators, serialisers, the texts of exceptions."""

from collections.abc import Callable

import pytest

from chronosd import Client, TaskFailed
from chronosd.task import State
from tests.support.daemons.daemon import Daemon
from tests.support.queues.queue_view import QueueView

SOURCE = """
import ctypes, re
from typing import Any
from chronosd import Task
from pydantic import BaseModel, field_validator, model_serializer

def harm(how: str) -> None:
    if how == "never ends":
        re.match("(a|aa)+b", "a" * 100)  # one call, which never lets go of the interpreter lock
    if how == "crashes":
        ctypes.string_at(0)

class Args(BaseModel):
    how: str

    @field_validator("how")
    @classmethod
    def check(cls, how: str) -> str:
        harm(how)
        return how

class Result(BaseModel):
    how: str

    @model_serializer
    def write(self) -> str:
        harm(self.how)
        return self.how

class HarmfulError(Exception):
    def __str__(self) -> str:
        harm(self.args[0])
        return self.args[0]

async def arguments(task: Task[Args]) -> None: ...

def arguments_of_thread(task: Task[Args]) -> None: ...

async def result(task: Task[dict[str, str]]) -> Any:
    return Result(**task.args)

async def error(task: Task[dict[str, str]]) -> None:
    raise HarmfulError(task.args["how"])
"""
KINDS = ("arguments", "arguments_of_thread", "result", "error")
HANDLERS = {**{kind: f"handlers:{kind}" for kind in KINDS}, "count": "tests.support.apps.jobs:count"}


@pytest.mark.slow
@pytest.mark.parametrize("how", ["never ends", "crashes"])
def test_what_never_ends_or_crashes_around_a_handler_harms_its_own_task_only(
    daemon: Callable[..., Daemon], client: Client, queue: QueueView, how: str
) -> None:
    """Arguments were validated before the board said that their task ran: it was handed back uncharged, and
    stopped one worker after the other. For a result or an error text, all that ran beside it were charged."""
    one = daemon(
        handlers=SOURCE,
        workers=2,
        concurrency=20,
        stall_timeout="2s",
        config={"handlers": HANDLERS, "retry": {"base": "100ms", "cap": "200ms"}},
    ).start()
    # without a retry to spend: a single charge would be the end of it
    tasks = [("count", {"sleep": 0.05}, {"max_retry": 0})] * 100
    good = {info.id for info in client.enqueue_many(tasks)}
    harmful = {client.enqueue(kind, {"how": how}, retention="1h").id for kind in KINDS}
    good |= {info.id for info in client.enqueue_many(tasks)}
    queue.wait_finished(what=f"of all:\n{one.log_tail()}")
    assert set(one.ledger.ends()) == good
    assert queue.ids(State.ARCHIVED) == harmful
    deaths = one.log_records("worker died")
    assert [death["tasks"]["charged"] for death in deaths] == [1] * 3 * len(KINDS)
    for task_id in harmful:
        with pytest.raises(TaskFailed, match="archived after 3 worker crashes"):
            client.result(task_id, timeout=0)
    assert one.stop() == 0
