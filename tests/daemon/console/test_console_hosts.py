"""A broken host is found and taken out of service in a real browser."""

import pytest

from tests.support.interfaces.browser import expect, log_in
from tests.support.waiting import wait_until

pytestmark = pytest.mark.browser

HANDLERS = """
    import asyncio
    import os
    from chronosd import Task

    async def save(task: Task[dict]) -> None:
        await asyncio.sleep(0.05)
        if os.environ.get("DISK_IS_FULL"):
            raise OSError(28, "No space left on device")
"""
CONFIG = {"handlers": {"save": "handlers:save"}}


@pytest.mark.slow
def test_the_overview_names_the_failing_daemon_and_one_button_stops_the_failures(
    daemon, client, inspector, queue, tab
):
    def failures_after_more_tasks():
        for _ in range(150):
            client.enqueue("save", {}, max_retry=0)
        wait_until(lambda: queue.unfinished() == 0, what="the tasks ended")
        return inspector.queue_stats("default").archived

    console = {"http": {"listen": "127.0.0.1:0", "console": True}}
    first = daemon(handlers=HANDLERS, config=CONFIG | console).start()
    daemon(handlers=HANDLERS, config=CONFIG).start()
    broken = daemon(handlers=HANDLERS, config=CONFIG, env={"DISK_IS_FULL": "1"}).start()
    wait_until(lambda: failures_after_more_tasks() >= 20, what="failures")

    page = tab()
    log_in(page, first)
    problem = page.locator(".alerts li", has_text="while the other daemons failed 0%")
    expect(problem).to_contain_text(broken.name)
    problem.get_by_role("button", name="Stop fetching").click()
    expect(page.get_by_text(f"Daemon {broken.name} has stopped fetching")).to_be_visible()
    expect(problem).to_have_count(0)
    wait_until(lambda: broken.ask("status")["workers"][0]["state"] == "quiet", what="its worker is quiet")
    assert inspector.queue_stats("default").archived == failures_after_more_tasks()
    (logged,) = inspector.actions()
    assert (logged.action, logged.daemon, logged.source) == ("quiet", broken.name, "console")

    row = page.locator(f'[id="d-{broken.name}"]')
    row.get_by_role("button", name="Resume").click()
    expect(row.get_by_role("button", name="Stop fetching")).to_be_visible()
    assert [found.failures for found in inspector.daemons()] == [0, 0, 0]
