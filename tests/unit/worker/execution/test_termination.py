"""The wait for a SIGTERM that reaches a worker later than the child of its handler."""

import asyncio
import signal
import subprocess

import pytest

from chronosd.worker.execution import termination

KILLED = subprocess.CalledProcessError(-signal.SIGTERM, ["convert"])


@pytest.fixture(autouse=True)
def before_the_signal(monkeypatch):
    monkeypatch.setattr(termination, "_has_arrived", False)
    monkeypatch.setattr(termination, "_has_started_processes", lambda: True)


@pytest.mark.parametrize("error", [KILLED, ExceptionGroup("branches", [ValueError(), KILLED])])
def test_the_event_loop_runs_during_the_wait(error):
    async def fail():
        asyncio.get_running_loop().call_soon(termination.note_signal)
        await termination.expect_signal(error)
        return termination.explains(error, may_retry=False)

    assert asyncio.run(fail())


def test_the_question_never_sleeps_on_the_event_loop(monkeypatch):
    sleeps = []
    monkeypatch.setattr(termination.time, "sleep", sleeps.append)

    async def ask():
        return termination.explains(KILLED, may_retry=True)

    assert (asyncio.run(ask()), sleeps) == (False, [])
