"""A search that continues by itself in a browser, and commands to the daemon in the log of actions."""

import pytest

from chronosd import Client, Inspector
from tests.support.daemons.daemon import MakeDaemon
from tests.support.interfaces.browser import Tab, expect, log_in
from tests.support.waiting import LONG_S, wait_until


@pytest.mark.slow
@pytest.mark.browser
def test_a_search_goes_on_until_it_has_seen_every_task(
    daemon: MakeDaemon, client: Client, redis_url: str, namespace: str, tab: Tab
) -> None:
    one = daemon(workers=1, http={"listen": "127.0.0.1:0", "console": True}).start()
    for number in range(40):  # each is read in a round trip of its own
        args = {"hay": "x" * 1_000_000, "last": "needle" if number % 13 == 0 else ""}
        client.enqueue("k", args, queue=f"unserved{number // 30}", task_id=f"t{number}")
    page = tab()
    base = log_in(page, one, "find?q=needle")
    expect(page.locator("h1")).to_have_text("4 tasks with “needle”")
    expect(page.locator("tbody td:last-child")).to_have_text(["t26", "t13", "t0", "t39"])
    expect(page.locator(".head p")).to_contain_text("of 40 tasks.")
    expect(page.locator("a[rel=next]")).to_have_count(0)

    page.goto(f"{base}queues/unserved0?text=needle")
    expect(page.locator(".pager")).to_have_text("3 found in 30 of 30 tasks")
    expect(page.locator("tbody td:last-child")).to_have_text(["t26", "t13", "t0"])


def test_commands_to_the_daemon_are_in_the_log_of_actions(
    daemon: MakeDaemon, redis_url: str, namespace: str
) -> None:
    one = daemon(workers=1).start()
    assert one.run_command("quiet").returncode == 0
    by = {"user": "anna", "source": "console"}
    assert one.ask("resume", **by)["ok"]
    assert not one.ask("scale", count=0, **by)["ok"]
    assert one.ask("scale", count=1, **by)["ok"]
    assert one.ask("status", **by)["ok"]
    assert one.ask("stop", **by)["ok"]
    with Inspector(redis_url, namespace=namespace, timeout=LONG_S) as inspector:
        wait_until(lambda: len(inspector.actions()) == 4, what="four actions")
        found = inspector.actions()[::-1]
    assert [(one.action, one.source, one.detail) for one in found] == [
        ("quiet", "cli", ""),
        ("resume", "console", ""),
        ("scale", "console", "1 worker, before: 1"),
        ("stop", "console", ""),
    ]
    assert "@" in found[0].user
    assert {one.user for one in found[1:]} == {"anna"}
    assert all(one.daemon for one in found)
