"""The overview in a browser: folded problems, their buttons, sorted queues, and links to keys."""

import math
from collections.abc import Callable

import pytest

from chronosd import Client, Inspector
from tests.support.daemons.daemon import Daemon
from tests.support.interfaces.browser import Tab, expect, log_in
from tests.support.waiting import LONG_S, wait_until

pytestmark = pytest.mark.browser

HANDLERS = """
    from chronosd import RetryIn, Task

    async def post(task: Task[dict]) -> None:
        if task.id == "first" and not task.retried:
            raise RetryIn(3600)
"""
CONFIG = {
    "queues": {"default": 1, "ledger": {"per_key": {"ordered": True}}, "hooks": 1, "a": 1, "b": 1},
    "handlers": {"post": "handlers:post"},
    "http": {"listen": "127.0.0.1:0", "console": True},
}
KEY = "<b>a&b</b> `x`; y"


@pytest.mark.slow
def test_an_operator_works_through_the_problems_of_the_overview(
    daemon: Callable[..., Daemon], client: Client, redis_url: str, namespace: str, tab: Tab
) -> None:
    with Inspector(redis_url, namespace=namespace, timeout=LONG_S) as inspector:
        for queue, count in (("a", 300), ("b", 200)):
            client.enqueue_many([("post", {}, {"queue": queue})] * count)
            inspector.pause(queue)
        client.enqueue("post", {}, queue="defualt")
        client.enqueue("post", {}, queue="ledger", key="account", task_id="first", retention="1h")
        client.enqueue_many([("post", {}, {"queue": "ledger", "key": "account"})] * 150)
        for key in (KEY, "other"):
            client.enqueue_many([("post", {}, {"queue": "hooks", "key": key})] * 2)
            inspector.pause_key("hooks", key, math.inf)
        running = daemon(handlers=HANDLERS, config=CONFIG).start()
        wait_until(lambda: inspector.stats_of(["ledger"])[0].retry, what="the first task failed")
        page = tab(permissions=["clipboard-read", "clipboard-write"])
        base = log_in(page, running)

        expect(page.locator(".alerts li:visible > .name")).to_have_text(["a", "b", "ledger", "defualt"])
        expect(page.locator("#further > summary")).to_contain_text("1 more problem: hooks")
        blocked = page.locator(".alerts li", has_text="'account'")
        blocked.get_by_label("Copy the command").last.click()
        assert page.evaluate("navigator.clipboard.readText()").startswith("chronosd queue keys ledger")
        outdated = tab(script=False)
        log_in(outdated, running)
        blocked.get_by_role("button", name="Run now…").click()
        page.get_by_role("button", name="Run this task").click()
        wait_until(lambda: not inspector.count_tasks("ledger").total, what="the key was unblocked")
        outdated.get_by_role("button", name="Run now…").click()
        expect(outdated.locator(".notice")).to_contain_text("has succeeded in the meantime")

        page.get_by_role("button", name="Delete tasks…").click()
        page.get_by_role("button", name="Delete 1 pending task").click()
        wait_until(lambda: not inspector.count_tasks("defualt").total, what="the task was deleted")

        page.goto(base)
        page.get_by_role("link", name="Pending", exact=True).click()
        expect(page.locator("#table tbody .name").nth(2)).to_have_text("hooks")
        page.get_by_label("Filter queues by name").fill("DEF")
        page.get_by_role("button", name="Apply").click()
        expect(page.locator("#table tbody .name")).to_have_text(["default", "defualt"])
        expect(page.locator("th[aria-sort]")).to_have_text("Pending")

        page.goto(base + "queues/hooks")
        page.locator("#keys").get_by_role("link", name=KEY).click()
        expect(page.locator("[data-found] tbody tr")).to_have_count(2)
        page.get_by_role("button", name="Delete all…").click()
        expect(page.locator("main .facts")).to_contain_text(KEY)
        page.get_by_role("button", name="Delete 2 tasks").click()
        wait_until(lambda: inspector.count_tasks("hooks").total == 2, what="the key's tasks were deleted")
        assert inspector.count_tasks("hooks", key="other").total == 2
