"""A database outage across 57 queues, seen and repaired in a real browser."""

import re

import pytest

from chronosd import Chain
from tests.support.daemons.daemon import Daemon
from tests.support.interfaces.browser import expect, log_in
from tests.support.processes import OF_THE_SESSION
from tests.support.waiting import wait_until

pytestmark = pytest.mark.browser

HANDLERS = """
    import time
    from pathlib import Path
    from chronosd import RetryIn, Task

    class OperationalError(Exception):
        pass

    async def query(task: Task[dict]) -> None:
        if Path(__file__).with_name("database.works").exists():
            return
        raise OperationalError(f"connection to 10.0.0.{task.args['n']} failed: Connection refused")

    async def price(task: Task[dict]) -> None:
        raise KeyError("price")

    async def trial(task: Task[dict]) -> None:
        await task.sleep("trial", "14d")

    async def busy(task: Task[dict]) -> None:
        raise RetryIn("1h")

    async def convert(task: Task[dict]) -> None:
        while not Path(__file__).with_name("converted").exists():
            time.sleep(0.05)
"""
REFRESH_MS = 120_000
"""The console rereads a value less often the longer it takes to read, as on a busy machine."""
TENANTS = [f"tenant-{number:02}" for number in range(57)]
KINDS = {"order:sync": "query", "report:build": "query", "search:index": "price"}
KINDS |= {"trial": "trial", "busy": "busy", "video:convert": "convert"}


@pytest.fixture(scope="module")
def shop(server, tmp_path_factory):
    with Daemon(
        tmp_path_factory.mktemp("shop"),
        redis_url=server.url,
        namespace="outage",
        handlers=HANDLERS,
        config={
            "queues": [*TENANTS, "search", "trials", "video", "flows"],
            "handlers": {kind: f"handlers:{name}" for kind, name in KINDS.items()},
            "http": {"listen": "127.0.0.1:0", "console": True},
        },
    ) as daemon:
        daemon.start()
        OF_THE_SESSION.add(daemon.pid)
        yield daemon
        OF_THE_SESSION.discard(daemon.pid)


@pytest.fixture
def namespace():
    """The namespace of ``shop``."""
    return "outage"


def wait_for(inspector, queues, **counts):
    def is_so():
        stats = inspector.stats_of(queues)
        return all(sum(getattr(one, state) for one in stats) == count for state, count in counts.items())

    wait_until(is_so, what=str(counts))


def press(where, name):
    where.get_by_role("button", name=name, exact=True).click()


@pytest.mark.slow
def test_an_outage_across_57_queues_is_one_row_and_is_repaired_with_one_confirmation(
    tab, shop, client, inspector
):
    calls = [("search:index", {}, {"queue": "search", "max_retry": 0}), ("trial", {}, {"queue": TENANTS[0]})]
    for n, queue in enumerate(TENANTS):
        calls += [
            (kind, {"n": n}, {"queue": queue, "max_retry": 0}) for kind in ("order:sync", "report:build")
        ]
    client.enqueue_many(calls)
    wait_for(inspector, [*TENANTS, "search"], archived=115, retry=1)
    page = tab()
    log_in(page, shop, "dead")
    expect(page.locator(".letter summary .what")).to_have_text(
        [re.compile("2 kinds in 57 queues"), re.compile("price")], timeout=REFRESH_MS
    )
    page.get_by_role("link", name="Overview").click()
    rows = page.locator("section > .alerts > li")
    expect(rows.locator("> .name")).to_have_text(["57 queues", "search"], timeout=REFRESH_MS)
    expect(rows.first).to_contain_text("114 dead letters in the last 24 hours")
    expect(rows.first).to_contain_text("OperationalError: connection to … failed: Connection refused")

    press(rows.first, "Run all…")
    expect(page.locator("h1")).to_have_text("Run 114 dead letters again?")
    late = client.enqueue("order:sync", {"n": 1}, queue=TENANTS[1], max_retry=0)
    wait_for(inspector, TENANTS, archived=115)
    (shop.directory / "database.works").touch()
    press(page, "Run 114 dead letters")
    expect(page.locator(".job")).to_have_text("114 tasks of 57 queues run again by anna", timeout=REFRESH_MS)
    wait_for(inspector, TENANTS, archived=1, pending=0, active=0, retry=1)
    inspector.run_task(late.id, late.queue)
    expect(rows.locator("> .name")).to_have_text(["search"], timeout=REFRESH_MS)


@pytest.mark.slow
def test_retries_run_now_and_sleeping_tasks_sleep_on(tab, shop, client, inspector):
    client.enqueue_many([(kind, {}, {"queue": "trials"}) for kind in ("busy", "busy", "trial")])
    wait_for(inspector, ["trials"], retry=3)
    due = {task.id: task.at for task in inspector.list_tasks("trials", "retry").tasks}
    page = tab()
    log_in(page, shop)
    press(page, "Run retries now…")
    expect(page.locator("h1")).to_have_text("Run 2 retries now?")
    press(page, "Run 2 retries")
    expect(page.locator(".job")).to_have_text("2 tasks of trials run again by anna")
    wait_for(inspector, ["trials"], retry=3)
    tasks = inspector.list_tasks("trials", "retry").tasks
    assert sorted(task.kind for task in tasks if task.at != due[task.id]) == ["busy", "busy"]


@pytest.mark.slow
def test_deleting_warns_that_it_breaks_a_workflow_and_counts_under_a_filter(tab, shop, client):
    later = {"queue": "flows", "delay": "1h"}
    client.enqueue_many([("busy", {}, later)] * 2)
    client.enqueue_chain(Chain().then("trial", {}, **later).then("busy", {}))
    page = tab()
    for query, title, warnings in (
        ("", "3 tasks", 1),
        ("&kind=busy", "2 tasks", 0),
        ("&text=trial", "1 task", 1),
    ):
        base = log_in(page, shop, f"queues/flows?state=scheduled{query}")
        press(page, "Delete all…")
        expect(page.locator("h1")).to_have_text(f"Delete {title}?")
        expect(page.get_by_text("1 task is part of a workflow")).to_have_count(warnings)
    page.goto(f"{base}queues/flows?state=scheduled")
    page.get_by_label("All on this page").check()
    press(page, "Delete")
    expect(page.get_by_role("alert")).to_contain_text("1 task is part of a workflow")


@pytest.mark.slow
def test_the_overview_shows_the_stuck_task_that_doctor_names_with_its_stack(tab, shop, client):
    task = client.enqueue("video:convert", queue="video")
    try:
        page = tab()
        log_in(page, shop)
        row = page.locator(".alerts > li", has_text=re.compile(f"Task {task.id}: the event loop .* blocked"))
        row.get_by_text("Stack", exact=True).click(timeout=REFRESH_MS)
        expect(row.locator("pre")).to_contain_text("in convert")
        assert f"task {task.id}: the event loop" in shop.run_command("doctor").stdout
        row.get_by_role("link", name="Show").click()
        expect(page.get_by_role("button", name="Cancel", exact=True)).to_be_visible()
    finally:
        (shop.directory / "converted").touch()
