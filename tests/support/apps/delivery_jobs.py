"""The handlers of the table of delivery scenarios."""

import asyncio
import ctypes
import os
import resource
import time
from pathlib import Path
from typing import Any

from chronosd import RetryIn, SkipRetry, current_task, handler

RUNS = "CHRONOSD_TEST_RUNS"
"""The environment variable with the path of the file to which each attempt appends a line."""


def _note(text: str = "") -> None:
    with open(os.environ[RUNS], "a") as runs:
        runs.write(f"{text or current_task().id}\n")


def _act(how: str, token: str) -> Any:
    _note()
    task = current_task()
    task.progress(1, 2, "half")
    match how:
        case "raise":
            raise ValueError("no")
        case "raise once" if task.attempt == 1:
            raise OSError("once")
        case "raise a group once" if task.attempt == 1:
            raise ExceptionGroup("both", [ValueError(), OSError()])
        case "exit":
            raise SystemExit(3)
        case "skip":
            raise SkipRetry("never")
        case "retry in" | "postpone":
            raise RetryIn("2h", "later", charge=how == "retry in")
        case "sleep":
            task.sleep("nap", "2h")
        case "return an object":
            return object()
        case "look":
            return task.client.status(task.id).state.label
        case "cancel itself":
            task.client.cancel(task.id)
            raise RetryIn("2h")
        case "hold":
            while not Path(token).exists():
                time.sleep(0.01)
        case "crash":
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            ctypes.string_at(0)
    return task.attempt


@handler("delivery:act")
def act(how: str, token: str = "") -> Any:
    return _act(how, token)


@handler("delivery:act_async")
async def act_async(how: str, token: str = "") -> Any:
    return _act(how, token)


@handler("delivery:choosy", retry_on=(OSError,))
def choosy(how: str) -> Any:
    return _act(how, "")


@handler("delivery:stuck", timeout=0.1)
def stuck(how: str, token: str) -> Any:
    return _act(how, token)


@handler("delivery:slow", timeout=0.1)
async def slow(seconds: float) -> None:
    _note()
    await asyncio.sleep(seconds)


@handler("delivery:wait")
async def wait(token: str) -> None:
    _note()
    while not os.access(token, os.F_OK):  # noqa: ASYNC110 # another process creates it
        await asyncio.sleep(0.01)


@handler("delivery:alert")
def alert(id: str, error: str) -> None:
    _note(f"alert {id} {error}")
