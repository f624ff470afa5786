"""Long actions of the console: one at a time, and none goes on when the web process ends."""

import asyncio
import threading
import time
from collections.abc import Callable

import pytest

from chronosd import Inspector
from chronosd.errors import BrokerUnavailable, ChronosError
from chronosd.inspector import console_records
from chronosd.inspector.inspector import Moves, Page
from chronosd.web.console.jobs import Job, Jobs
from tests.support.interfaces.operator import button, operator_at, submit
from tests.support.interfaces.views import get_complete

OnPage = Callable[[Page], None]


@pytest.fixture
def jobs(inspector: Inspector) -> Jobs:
    return Jobs(inspector, lambda: None)


def interrupted(inspector: Inspector) -> list[str]:
    return list(inspector.core.drive(console_records.read_interrupted(inspector.core.namespace)).values())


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
        jobs.stop(first.id)
        await ended(jobs)
        assert first.text == "0 tasks of mail deleted by anna; then stopped"
        jobs.start(second := Job("bob", "deleted", "mail", 3), endless)
        with pytest.raises(ChronosError, match="that action has ended"):
            jobs.stop(first.id)
        assert not second.is_stopped
        jobs.stop(second.id)
        await ended(jobs)

    asyncio.run(run())


def test_an_action_that_has_ended_is_not_called_stopped(jobs: Jobs) -> None:
    """Pages show the button until they are updated, two seconds later."""

    async def run() -> None:
        jobs.start(job := Job("anna", "deleted", "mail", 1), lambda inspector, on_page: Moves())
        await ended(jobs)
        jobs.stop(job.id)
        assert job.text == "0 tasks of mail deleted by anna"

    asyncio.run(run())


def test_an_action_ends_with_the_web_process_and_every_page_says_where(
    jobs, inspector, bench_url, namespace, tmp_path
):
    has_moved = threading.Event()

    def move_two(inspector, on_page):
        on_page(Page(seen=2, moved=("a", "b")))
        has_moved.set()
        return endless(inspector, on_page)

    async def run():
        jobs.start(Job("anna", "run again", "mail", 201), move_two)
        await asyncio.to_thread(has_moved.wait, 60)
        assert interrupted(inspector) == []

    asyncio.run(run())
    operator = operator_at(bench_url, namespace, tmp_path)
    page = asyncio.run(get_complete(operator, "/actions"))
    assert "Stopped by a reload, restart or outage: 2 of 201 tasks of mail run again by anna." in page.text
    submit(operator, button(page, "dismiss-job"))
    assert interrupted(inspector) == []


def test_an_action_counts_as_interrupted_once_it_is_silent_but_not_after_its_end(
    jobs, inspector, monkeypatch
):
    monkeypatch.setattr(console_records, "_SILENT_S", 0)
    while_silent = []

    async def run():
        jobs.start(Job("anna", "deleted", "mail", 3), lambda *_: while_silent.extend(interrupted(inspector)))
        await ended(jobs)

    asyncio.run(run())
    assert while_silent == ["at least 0 of 3 tasks of mail deleted by anna"]
    assert interrupted(inspector) == []


def test_an_error_ends_an_action_and_is_shown(jobs: Jobs) -> None:
    def fail(inspector: Inspector, on_page: OnPage) -> Moves:
        raise BrokerUnavailable("no answer")

    async def run() -> None:
        jobs.start(Job("anna", "run again", "mail", None), fail)
        await ended(jobs)

    asyncio.run(run())
    assert jobs.shown is not None
    assert jobs.shown.text == "0 tasks of mail run again by anna; then: no answer"
