"""Long actions of the console: one at a time, and none goes on when the web process ends."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable

import pytest

from chronosd import Inspector
from chronosd.errors import BrokerUnavailable, ChronosError
from chronosd.inspector.inspector import Moves, Page
from chronosd.web.console.jobs import Job, Jobs

OnPage = Callable[[Page], None]


@pytest.fixture
def jobs() -> Jobs:
    """The inspector is never called: these tests bring their own actions."""
    return Jobs(Inspector("redis://127.0.0.1:1"), lambda: None)


def endless(inspector: Inspector, on_page: OnPage) -> Moves:
    until = time.monotonic() + 60
    while time.monotonic() < until:
        time.sleep(0.001)
        on_page(Page(seen=1))
    raise AssertionError("not stopped")


async def ended(jobs: Jobs) -> None:
    assert jobs._task is not None
    await jobs._task


def test_a_second_action_waits_until_the_first_is_stopped(jobs: Jobs) -> None:
    async def run() -> None:
        jobs.start(first := Job("anna", "deleted", "mail", 3), endless)
        with pytest.raises(ChronosError, match="still running"):
            jobs.start(Job("bob", "deleted", "mail", 3), endless)
        assert jobs.shown is first
        assert first.text == "0 of 3 tasks of mail deleted by anna"
        jobs.stop()
        await ended(jobs)
        assert first.text == "0 tasks of mail deleted by anna; then stopped"
        jobs.start(Job("bob", "deleted", "mail", 3), endless)
        jobs.stop()
        await ended(jobs)

    asyncio.run(run())


def test_an_action_that_has_ended_is_not_called_stopped(jobs: Jobs) -> None:
    """Pages show the button until they are updated, two seconds later."""

    async def run() -> None:
        jobs.start(job := Job("anna", "deleted", "mail", 1), lambda inspector, on_page: Moves())
        await ended(jobs)
        jobs.stop()
        assert job.text == "0 tasks of mail deleted by anna"

    asyncio.run(run())


def test_an_action_ends_with_the_web_process(jobs: Jobs) -> None:
    job = Job("anna", "run again", "mail", None)

    async def run() -> None:
        has_begun = threading.Event()
        jobs.start(job, lambda *args: has_begun.set() or endless(*args))
        await asyncio.to_thread(has_begun.wait, 60)

    asyncio.run(run())
    assert job.ended_at is not None
    assert job.is_stopped


def test_an_error_ends_an_action_and_is_shown(jobs: Jobs) -> None:
    def fail(inspector: Inspector, on_page: OnPage) -> Moves:
        raise BrokerUnavailable("no answer")

    async def run() -> None:
        jobs.start(Job("anna", "run again", "mail", None), fail)
        await ended(jobs)

    asyncio.run(run())
    assert jobs.shown is not None
    assert jobs.shown.text == "0 tasks of mail run again by anna; then: no answer"
