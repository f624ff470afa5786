"""The console's pages in a real browser, over a real daemon with real tasks."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from chronosd import Chain, Client, Inspector
from chronosd.broker.embedded.server import EmbeddedServer
from tests.support.daemons.daemon import Daemon
from tests.support.interfaces.appearance import looks_right
from tests.support.interfaces.browser import Tab, expect, log_in
from tests.support.processes import OF_THE_SESSION
from tests.support.waiting import LONG_S, wait_until

pytestmark = pytest.mark.browser

EVIL = "<img/src=x/onerror=alert(1)>"
"""As far as names of queues and kinds allow it."""
WORSE = "\"'><img src=x onerror=alert(1)><script>alert(2)</script>{{ 7 * 7 }}\u202e"

HANDLERS = """
    import asyncio
    from chronosd import SkipRetry, Task

    async def fail(task: Task[dict]) -> None:
        raise SkipRetry(task.args["error"])

    async def retry(task: Task[dict]) -> None:
        raise ValueError(task.args["error"])

    async def wait(task: Task[dict]) -> None:
        task.progress(3, 10, task.args["text"])
        await asyncio.sleep(3600)

    async def work(task: Task[dict]) -> dict:
        return {"said": task.args.get("text")}
"""


@pytest.fixture(scope="module")
def shop(server: EmbeddedServer, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    """A daemon with a console, and tasks in every state; what can be named has a hostile name."""
    kinds = {"mail:send": "fail", "mail:digest": "retry", "image:thumb": "wait", "order:close": "work"}
    with Daemon(
        tmp_path_factory.mktemp("shop"),
        redis_url=server.url,
        namespace="shop",
        handlers=HANDLERS,
        config={
            "queues": {"default": 1, "mail": 1, EVIL: 1},
            "history": {"keep": "1d"},
            "handlers": {kind: f"handlers:{name}" for kind, name in kinds.items()} | {EVIL: "handlers:fail"},
            "schedules": {
                "nightly": {"kind": "order:close", "cron": "0 3 * * *"},
                EVIL: {"kind": EVIL, "every": "1d", "queue": EVIL},
            },
            "http": {"listen": "127.0.0.1:0", "console": True},
        },
    ) as daemon:
        daemon.start()
        OF_THE_SESSION.add(daemon.pid)
        with Client(server.url, namespace="shop", timeout=LONG_S) as client:
            fill(client)
        with Inspector(server.url, namespace="shop", timeout=LONG_S) as inspector:
            inspector.pause("reports")
            wait_until(lambda: has_settled(inspector), what="the tasks")
        yield daemon
        OF_THE_SESSION.discard(daemon.pid)


def fill(client: Client) -> None:
    for number in range(41):
        error = f"SMTPServerDisconnected: smtp-{number % 3}.example.net closed the connection"
        client.enqueue("mail:send", {"order": number, "error": error}, queue="mail")
    for number in range(60):
        client.enqueue("mail:digest", {"error": f"mailbox {number} is busy"}, queue="mail", delay="1h")
    client.enqueue("mail:digest", {"error": "mailbox is busy"}, queue="mail")
    client.enqueue("image:thumb", {"text": WORSE})
    client.enqueue("order:close", {"text": WORSE}, retention="1d", task_id="kept/../a b?#%2F~")
    client.enqueue("order:close", {}, queue="reports")
    client.enqueue(EVIL, {"error": WORSE, WORSE: WORSE}, queue=EVIL, task_id=WORSE)
    client.enqueue_chain(Chain().then("order:close", {}).then("mail:send", {"error": "no"}).then(EVIL, {}))


def has_settled(inspector: Inspector) -> bool:
    stats = {one.queue: one for one in inspector.stats_of(["default", "mail", EVIL])}
    mail, default = stats["mail"], stats["default"]
    return (mail.archived, mail.retry, stats[EVIL].archived) == (41, 1, 1) and (
        (default.active, default.completed, default.archived) == (1, 1, 1)
    )


"""Texts whose contrast to their background is lower than WCAG asks for (AA)."""

PAGES = {
    "overview": "",
    "dead letters": "dead",
    "active": "active",
    "history": "history",
    "kinds": "kinds",
    "schedules": "schedules",
    "log of actions": "actions",
    "find": "find?q=busy",
    "retry": "queues/mail?state=retry",
    "scheduled": "queues/mail?state=scheduled",
    "archived": "queues/mail?state=archived",
    "hostile queue": "queues/%3Cimg~2Fsrc=x~2Fonerror=alert(1)%3E?state=archived",
    "task": "find?q=kept/../a%20b%3F%23%252F~",
    "hostile task": "dead?queue=%3Cimg/src=x/onerror=alert(1)%3E",
}


@pytest.mark.parametrize("path", PAGES.values(), ids=PAGES)
def test_every_page_fits_a_desk_and_a_phone_by_day_and_by_night(tab: Tab, shop: Daemon, path: str) -> None:
    page = tab()
    log_in(page, shop, path)
    if path.startswith("dead?"):
        page.locator(".letter summary").click()
        page.locator(".letter td a").first.click()
    looks_right(page)


@pytest.mark.slow
def test_the_question_and_the_login_page_fit_too(tab: Tab, shop: Daemon) -> None:
    page = tab()
    base = log_in(page, shop, "queues/%3Cimg~2Fsrc=x~2Fonerror=alert(1)%3E?state=archived")
    page.get_by_role("button", name="Run all").click()
    expect(page.locator("h1")).to_contain_text("again?")
    looks_right(page)
    page.context.clear_cookies()
    page.goto(base)
    expect(page.locator("main")).to_contain_text("chronosd console")
    looks_right(page)


def inspect(shop: Daemon) -> Inspector:
    return Inspector(shop.redis_url, namespace=shop.namespace, timeout=LONG_S)


@pytest.mark.slow
def test_an_update_keeps_what_is_selected_and_where_one_was(tab: Tab, shop: Daemon) -> None:
    page = tab(height=500)
    log_in(page, shop, "queues/mail?state=scheduled")
    rows = page.locator("tbody tr")
    ids = rows.evaluate_all("rows => rows.map((row) => row.id)")
    page.locator("td input").nth(3).check()
    page.evaluate("scrollTo(0, 300)")
    with inspect(shop) as inspector:
        inspector.delete_task(ids[1].removeprefix("t-"), "mail")
    expect(page.locator(".tabs [aria-current]")).to_have_text("Scheduled 59")  # by itself
    expect(page.locator("td input").nth(3)).to_be_checked()
    expect(page.locator("tr.gone")).to_have_attribute("id", ids[1])
    expect(page.locator("tr.gone input")).to_be_disabled()
    expect(page.locator(".bulk output")).to_have_text("1")
    assert rows.evaluate_all("rows => rows.map((row) => row.id)") == ids, "no row comes, goes or moves"
    assert page.evaluate("scrollY") == 300
    page.keyboard.press("Escape")
    expect(page.locator("tr.gone")).to_have_count(0)
    expect(rows).to_have_count(50)


def test_an_update_keeps_an_opened_reason_and_the_focus(tab: Tab, shop: Daemon) -> None:
    page = tab()
    log_in(page, shop, "dead?queue=mail")
    reason = page.locator(".letter").first
    expect(reason.locator("summary b")).to_have_text("41")
    reason.locator("summary").press("Enter")
    with inspect(shop) as inspector:
        inspector.delete_task(inspector.list_tasks("mail", "archived").tasks[0].id, "mail")
    expect(reason.locator("summary b")).to_have_text("40")
    expect(reason.locator("summary")).to_be_focused()
    expect(reason.locator(".more")).to_be_visible()
    expect(reason.locator(".parts")).to_contain_text("smtp-1.example.net")


def test_selected_text_stays_and_the_page_goes_on_afterwards(tab: Tab, shop: Daemon) -> None:
    page = tab()
    log_in(page, shop, "queues/default?state=scheduled")
    tabs = page.locator(".tabs")
    page.locator("h1").select_text()
    with Client(shop.redis_url, namespace=shop.namespace, timeout=LONG_S) as client:
        client.enqueue("order:close", {}, delay="1h")
    page.evaluate("refresh()")  # as the timer does
    assert page.evaluate("getSelection().toString()") == "default"
    expect(tabs).to_contain_text("Scheduled 0")
    page.evaluate("getSelection().empty()")
    expect(tabs).to_contain_text("Scheduled 1")


@pytest.mark.slow
def test_everything_can_be_reached_with_the_keyboard(tab: Tab, shop: Daemon) -> None:
    page = tab()

    def press(key: str) -> None:
        page.wait_for_load_state()  # until then the page has no script
        page.keyboard.press(key)

    log_in(page, shop)
    press("d")
    expect(page.locator("h1")).to_contain_text("dead letters")
    press("j")
    press("Enter")
    expect(page.locator(".letter .more").first).to_be_visible()
    press("/")
    page.keyboard.type("mailbox 7 is busy")
    press("Enter")
    expect(page.locator("h1")).to_contain_text("1 task with")
    press("j")
    press("Enter")
    expect(page.locator("h1")).to_have_text("mail:digest")
    page.go_back()
    log_in(page, shop, "queues/mail?state=scheduled")
    for key in ("j", "x", "j", "j", "x", "k"):
        press(key)
    expect(page.locator(".bulk output")).to_have_text("2")
    press("?")
    expect(page.locator("dialog")).to_be_visible()
    press("Escape")
    expect(page.locator("dialog")).to_be_hidden()


@pytest.mark.slow
def test_every_page_works_without_the_script(tab: Tab, shop: Daemon) -> None:
    page = tab(script=False)
    log_in(page, shop)
    expect(page.locator(".live")).to_be_hidden()
    page.locator("#q-mail .name").click()
    page.get_by_role("link", name="Scheduled").click()
    expect(page.locator(".bulk")).to_be_hidden()
    page.locator("td input").first.check()
    expect(page.locator(".bulk")).to_be_visible()
    page.get_by_role("link", name="Next").click()
    expect(page.locator(".pager")).to_contain_text("51 to")
    page.get_by_role("searchbox", name="Text").fill("mailbox 3")
    page.get_by_role("button", name="Filter").click()
    expect(page.locator("tbody tr")).to_have_count(11)  # 3, and 30 to 39
