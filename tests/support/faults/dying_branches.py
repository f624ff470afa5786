"""A handler with branches, whose worker dies as soon as Redis has confirmed the task's n-th write.

Importing this module changes how all steps of the process are stored, so only a daemon may import it.
"""

import asyncio
import os
import signal
from contextlib import suppress

from chronosd import Signal, TaskFailed, current_task, handler
from chronosd.worker.steps import RunSteps
from tests.support.apps.ledger import Ledger

_store = RunSteps.store
_ledger = Ledger.of_environment()


async def _store_and_die(steps: RunSteps, name: str, value: bytes) -> None:
    await _store(steps, name, value)
    task = current_task()
    _ledger.write("write", task.id)
    if sum(entry.id == task.id for entry in _ledger.entries("write")) == task.args["last_write"]:
        _ledger.write("death", task.id)
        os.kill(os.getpid(), signal.SIGKILL)


RunSteps.store = _store_and_die


@handler("dying:child", max_retry=0)
async def work(fails: bool) -> None:
    if fails:
        raise ValueError


@handler("dying:branches")
async def branches(last_write: int) -> list[str]:
    """Returns the order in which its branches have ended. The steps begin last, but usually end first."""
    task, ended = current_task(), []

    async def note(name, call) -> None:
        with suppress(TaskFailed, ValueError):
            await call
        ended.append(name)
        _ledger.write("order", task.id, note=" ".join(ended))

    calls = {
        "child": task.run("child", work.bind(False)),
        "failed-child": task.run("failed child", work.bind(True)),
        "race": task.first("race", {"child": work.bind(False), "never": Signal("never")}),
        "failed-race": task.first("failed race", {"child": work.bind(True), "never": Signal("never")}),
        "signal": task.wait_for("go", timeout=None),
        "step": task.step("step", int, "1"),
        "failed-step": task.step("failed step", int, "no number"),
    }
    await asyncio.gather(*(note(name, call) for name, call in calls.items()))
    await task.sleep("replay", 0)
    return ended
