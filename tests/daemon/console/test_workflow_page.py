"""The page of a workflow and its buttons, in a real browser over a real daemon."""

import pytest

from chronosd import Chain, Client, Group, Inspector
from tests.support.apps import waiting_jobs as jobs
from tests.support.daemons.daemon import MakeDaemon
from tests.support.interfaces.browser import Tab, expect, log_in
from tests.support.waiting import wait_until

pytestmark = pytest.mark.browser

HANDLERS = """
    import asyncio
    from pathlib import Path
    from chronosd import SkipRetry, Task

    async def fetch(task: Task[dict]) -> None:
        if not Path(__file__).with_name("works").exists():
            raise SkipRetry("connection refused")

    async def merge(task: Task[dict]) -> None:
        await asyncio.sleep(3600)
"""


@pytest.mark.slow
def test_a_workflow_is_found_unblocked_and_cancelled(
    daemon: MakeDaemon, tab: Tab, client: Client, inspector: Inspector
) -> None:
    running = daemon(
        handlers=HANDLERS,
        config={
            "handlers": {"fetch": "handlers:fetch", "merge": "handlers:merge"},
            "http": {"listen": "127.0.0.1:0", "console": True},
        },
    ).start()
    group = Group().add("fetch").add("fetch").on_complete("merge")
    info = client.enqueue_chain(Chain().then_group(group).then("fetch"))
    wait_until(lambda: inspector.workflow(info).state == "blocked", what="the dead letters")
    page = tab(width=390)
    log_in(page, running, f"find?q={info.last_id}")
    expect(page.get_by_text("dead letter, blocking")).to_have_count(2)
    assert page.evaluate("document.documentElement.scrollWidth") == 390

    (running.directory / "works").touch()
    for _ in ("ask", "confirm"):
        page.get_by_role("button", name="Run 2 failed tasks").click()
    expect(page.locator(".notice")).to_have_text("2 tasks were queued to run.")
    expect(page.locator(".flow li", has_text="merge")).to_contain_text("active")

    member = page.locator("details li", has_text="fetch").first
    expect(member).to_be_hidden()
    page.get_by_text("2 of 2 succeeded").click()
    expect(member).to_be_visible()

    page.get_by_role("button", name="Cancel", exact=True).click()
    page.get_by_role("button", name="Cancel this workflow").click()
    expect(page.locator(".notice")).to_have_text("The workflow is cancelled, with 1 unfinished task.")
    expect(page.locator(".flow li", has_text="merge")).to_contain_text("dead letter")
    assert [(action.action, action.user, action.count) for action in inspector.actions()] == [
        ("workflow cancel", "anna", 1),
        ("workflow run", "anna", 2),
    ]
    page.get_by_role("link", name="Action log").click()
    page.get_by_role("link", name=info.id).first.click()
    expect(page.locator(".head")).to_contain_text("Cancelled")


@pytest.mark.slow
def test_a_parent_leads_to_what_it_waits_for_and_is_run_from_its_start(
    daemon: MakeDaemon, tab: Tab, client: Client, inspector: Inspector
) -> None:
    http = {"listen": "127.0.0.1:0", "console": True}
    running = daemon(config={"handlers": [jobs.__name__], "http": http}).start()
    parent = client.enqueue(jobs.call.bind("wait:approve", {}))

    def waiting_child() -> str:
        wait_until(lambda: inspector.find_task(parent.id).waits_for)
        child_id = inspector.find_task(parent.id).subtasks["call"] + ":0"
        wait_until(lambda: inspector.find_task(child_id).waits_for)
        return child_id

    first, page = waiting_child(), tab(width=390)
    log_in(page, running, f"find?q={parent.id}")
    page.get_by_role("link", name="wait:approve").click()
    expect(page.locator("#steps li")).to_contain_text("first signal")
    client.cancel(first)
    wait_until(lambda: client.status(parent).done)
    page.locator("#parent").get_by_role("link").click()
    assert page.evaluate("document.documentElement.scrollWidth") == 390
    page.get_by_role("button", name="Run from the start").click()
    page.get_by_role("button", name="Run this task").click()
    expect(page.locator(".notice")).not_to_contain_text("failed")
    assert waiting_child() != first


@pytest.mark.slow
def test_a_sleeping_task_is_cancelled_and_resumed(
    daemon: MakeDaemon, tab: Tab, client: Client, inspector: Inspector
) -> None:
    http = {"listen": "127.0.0.1:0", "console": True}
    running = daemon(config={"handlers": [jobs.__name__], "http": http}).start()
    task = client.enqueue(jobs.approve.bind())
    wait_until(lambda: inspector.find_task(task.id).waits_for)
    page = tab(width=390)
    log_in(page, running, f"tasks/default/{task.id}")
    page.get_by_role("button", name="Cancel").click()
    expect(page.locator(".ask")).to_contain_text("first runs its clean-up")
    page.get_by_role("button", name="Cancel this task").click()
    expect(page.locator(".notice")).to_contain_text("(wait:approve) cancelled, and archived with its steps")
    page.get_by_role("button", name="Run again").click()
    expect(page.locator(".notice")).to_be_visible()
    wait_until(lambda: inspector.find_task(task.id).waits_for)
