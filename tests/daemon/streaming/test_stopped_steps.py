"""A task that is cancelled in or before a step that emits cleans up, and keeps its partial answer."""

import pytest

from chronosd import State, TaskFailed
from tests.support.waiting import LONG_S, wait_until

HANDLERS = """
import asyncio, threading, time
from chronosd import Chain, Interrupted, SkipRetry

def child(task): ...

async def endless(task):
    task.emit("half")
    await asyncio.Event().wait()

async def answer_after(task):
    try:
        if task.args == "a subtask":
            await task.run("tool", Chain().then("child"))
        else:
            await task.wait_for("approval", timeout=None)
        await task.step("answer", endless, task)
    except asyncio.CancelledError:
        await task.step("save", task.emit, "saved")
        raise

def outlives(task, is_cancelled, has_ended):
    try:
        task.emit("half")
        is_cancelled.wait()
        task.emit("late")
    finally:
        has_ended.set()

async def in_a_thread(task):
    is_cancelled, has_ended = threading.Event(), threading.Event()
    try:
        await task.step("answer", asyncio.to_thread, outlives, task, is_cancelled, has_ended)
    except asyncio.CancelledError:
        await task.step("save", task.emit, "saved")
        is_cancelled.set()
        await asyncio.to_thread(has_ended.wait)
        raise

def charge(task):
    task.emit("half")
    while not task.stored.ledger.stopped_by:
        time.sleep(0.01)
    task.emit("charged")
    return "receipt"

def order(task):
    receipt = None
    try:
        receipt = task.step("charge", charge, task)
        task.step("ship", task.emit, "shipped")
    except Interrupted:
        task.step("refund", task.emit, f"refunded {receipt}")
        raise

def until_stopped(task):
    task.emit("half")
    while not task.client.status(task.id).cancel_requested:
        time.sleep(0.01)
    raise SkipRetry("stopped")

def fail(task):
    task.emit("half")
    raise OSError("the model is away")

def saved(task):
    try:
        task.step("answer", globals()[task.args], task)
    except Interrupted:
        task.step("save", task.emit, "saved")
        raise

def unsaved(task):
    task.step("answer", until_stopped, task)
"""

OUTPUTS = {
    ("answer_after", "a subtask"): ["half", "saved"],
    ("answer_after", "an approval"): ["half", "saved"],
    ("in_a_thread", None): ["half", "saved"],
    ("order", None): ["half", "charged", "refunded receipt"],
    ("saved", "until_stopped"): ["half", "saved"],
    ("unsaved", None): ["half"],
    ("saved", "fail"): ["half", "saved"],
}


def test_a_stopped_step_ends_its_task_as_cancelled_with_the_partial_answer(daemon, client):
    kinds = {kind: f"handlers:{kind}" for kind in ("child", *(kind for kind, _ in OUTPUTS))}
    config = {"handlers": kinds, "forward_interval": "50ms"}
    daemon(handlers=HANDLERS, config=config, concurrency=8, retry={"base": "1h", "cap": "1h"}).start()

    def stopped(kind, args):
        task, pieces = client.enqueue(kind, args), []
        if args in ("an approval", "fail"):
            wait_until(lambda: client.status(task).state is State.RETRY)
        if args == "an approval":
            client.signal(task, "approval", True)
        stream = iter(client.stream(task, timeout=LONG_S, on_restart=lambda: pieces.append("restart")))
        pieces.append(next(stream))
        client.cancel(task)
        with pytest.raises(TaskFailed) as ending:
            pieces.extend(stream)
        return pieces, ending.value.error

    found = {case: stopped(*case) for case in OUTPUTS}
    assert found == {case: (pieces, "cancelled") for case, pieces in OUTPUTS.items()}
