"""The console's pages in a real browser, over a real daemon with real tasks."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING
from urllib.parse import urljoin

import pytest
from redis import Redis

from chronosd import Chain, Client, Inspector
from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.broker.keys import Namespace
from chronosd.config.users import User, hash_password, write_users
from chronosd.web import TEMPLATES
from tests.support.daemons.daemon import Daemon
from tests.support.interfaces.appearance import axe_violations, looks_right
from tests.support.interfaces.browser import Tab, expect, log_in
from tests.support.processes import OF_THE_SESSION
from tests.support.queues.backlog import add_backlog
from tests.support.waiting import LONG_S, wait_until

if TYPE_CHECKING:
    from playwright.sync_api import Page

pytestmark = pytest.mark.browser

EVIL = "<img/src=x/onerror=alert(1)>"
"""As far as names of queues and kinds allow it."""
WORSE = "\"'><img src=x onerror=alert(1)><script>alert(2)</script>{{ 7 * 7 }}\u202e"
LONG = "shop.warehouse.tasks.reconcile_the_stock_of_every_location_with_the_ledger"

HANDLERS = """
    import asyncio
    from chronosd import Signal, SkipRetry, Task, handler

    async def fail(task: Task[dict]) -> None:
        raise SkipRetry(task.args["error"])

    async def retry(task: Task[dict]) -> None:
        raise ValueError(task.args["error"])

    async def wait(task: Task[dict]) -> None:
        task.progress(3, 10, task.args["text"])
        await asyncio.sleep(3600)

    def approve(task: Task[dict]) -> None:
        task.step("reserve", lambda: 7)
        task.first("decide", {"yes": Signal("approve"), "no": Signal("reject")}, timeout="1d")

    @handler(key=lambda location: location, max_retry=3)
    def keyed(location: str) -> None: ...

    async def work(task: Task[dict]) -> dict:
        return {"said": task.args.get("text")}
"""


@pytest.fixture(scope="module")
def shop(server: EmbeddedServer, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    """A daemon with a console, and tasks in every state; what can be named has a hostile name."""
    kinds = {
        "mail:send": "fail",
        "mail:digest": "retry",
        "image:thumb": "wait",
        "order:close": "work",
        "order:approve": "approve",
        LONG: "keyed",
    }
    listed = {EVIL: {"args": {WORSE: WORSE}}, "order:close": {}, LONG: {}}
    with Daemon(
        tmp_path_factory.mktemp("shop"),
        redis_url=server.url,
        namespace="shop",
        handlers=HANDLERS,
        config={
            "queues": {"default": 1, "mail": 1, "tenants": {"per_key": {"max_in_flight": 1}}, EVIL: 1},
            "title": f"{EVIL} {LONG[:60]}",
            "history": {"keep": "1d"},
            "handlers": {kind: f"handlers:{name}" for kind, name in kinds.items()} | {EVIL: "handlers:fail"},
            "schedules": {
                "nightly": {"kind": "order:close", "cron": "0 3 * * *"},
                "often": {"kind": "image:thumb", "args": {"text": ""}, "every": "1s", "queue": "tenants"},
                EVIL: {"kind": EVIL, "every": "1d", "queue": EVIL},
            },
            "http": {"listen": "127.0.0.1:0", "console": True, "users_file": "users", "enqueue": listed},
        },
    ) as daemon:
        write_users(daemon.directory / "users", {"bob": User("bob", "read", hash_password("correct horse"))})
        daemon.start()
        OF_THE_SESSION.add(daemon.pid)
        with Client(server.url, namespace="shop", timeout=LONG_S) as client:
            fill(client)
        with Redis.from_url(server.url) as redis:
            kinds = [EVIL, LONG, *"abcde"] * 60
            add_backlog(redis, Namespace("shop").queue("behind"), [(kind, 900) for kind in kinds])
        with Inspector(server.url, namespace="shop", timeout=LONG_S) as inspector:
            inspector.pause("reports")
            wait_until(lambda: has_settled(inspector), what="the tasks")
            wait_until(lambda: any(one.last_fired for one in inspector.schedules() if one.name == "often"))
            inspector.pause_schedule("often")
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
    client.enqueue("order:approve", {}, task_id="approval")
    for _ in range(2):
        client.enqueue("image:thumb", {"text": "resizing"}, queue="tenants", key="acme")
    client.enqueue(EVIL, {"error": WORSE, WORSE: WORSE}, queue=EVIL, task_id=WORSE)
    client.enqueue_chain(Chain().then("order:close", {}).then("mail:send", {"error": "no"}).then(EVIL, {}))


def has_settled(inspector: Inspector) -> bool:
    stats = {one.queue: one for one in inspector.stats_of(["default", "mail", EVIL])}
    mail, default = stats["mail"], stats["default"]
    return (mail.archived, mail.retry, stats[EVIL].archived) == (41, 1, 1) and (
        (default.active, default.completed, default.archived, default.retry) == (1, 1, 1, 1)
    )


@dataclass(frozen=True, slots=True)
class View:
    """A page with data on it, and the way there."""

    template: str
    path: str
    shows: str
    """A selector that matches only once the data is on the page."""
    clicks: tuple[str, ...] = ()
    status: int = 200


ROW = "tbody td"
EVIL_QUEUE = "queues/%3Cimg~2Fsrc=x~2Fonerror=alert(1)%3E?state=archived"
EVIL_LETTERS = "dead?queue=%3Cimg/src=x/onerror=alert(1)%3E"
FIRST_LETTER = (".letter summary", ".letter td a")

VIEWS = {
    "overview": View("overview.html", "", "#q-mail .spark"),
    "dead letters": View("dead.html", "dead", ".letter td", (".letter summary",)),
    "active": View("active.html", "active", "tr.group"),
    "waiting": View("waiting.html", "waiting", ROW),
    "history": View("ended.html", "history", ROW),
    "filtered history": View("ended.html", "history?outcome=succeeded", ROW),
    "record": View("ended.html", "history", "pre", ("tbody .name",)),
    "kinds": View("kinds.html", "kinds", ROW),
    "hostile kind": View(
        "kind.html", "kinds", "main:has(.letter):has(#records td) .chart", ("td a:has-text('<img')",)
    ),
    "unused kind": View("kind.html", f"kinds/{LONG}", "#options dd"),
    "new task": View("confirm.html", "kinds", "#types", ("#enqueue button:has-text('ledger')",)),
    "hostile new task": View("confirm.html", "kinds", "textarea", ("#enqueue button:has-text('<img')",)),
    "schedules": View("schedules.html", "schedules", "td a:text-is('Active')"),
    "log of actions": View("actions.html", "actions", ROW),
    "find": View("find.html", "find?q=busy", ROW),
    "keys": View("queue.html", "queues/tenants?state=pending", "#keys td"),
    "backlog": View("queue.html", "queues/behind", "#backlog a"),
    "retry": View("queue.html", "queues/mail?state=retry", ".bulk", ("td input",)),
    "scheduled": View("queue.html", "queues/mail?state=scheduled", ROW),
    "archived": View("queue.html", "queues/mail?state=archived", ROW),
    "hostile queue": View("queue.html", EVIL_QUEUE, ROW),
    "task": View("task.html", "find?q=kept/../a%20b%3F%23%252F~", "pre"),
    "hostile task": View("task.html", EVIL_LETTERS, ".two pre", FIRST_LETTER),
    "copy": View(
        "confirm.html", EVIL_LETTERS, "[name=delete-original]", (*FIRST_LETTER, "text=Enqueue a copy")
    ),
    "waiting task": View("task.html", "tasks/default/approval", "#steps"),
    "workflow": View(
        "workflow.html", "dead?queue=default", ".flow", (*FIRST_LETTER, "text=Open the workflow")
    ),
    "question": View("confirm.html", EVIL_QUEUE, "h1:has-text('again?')", ("button:has-text('Run all')",)),
    "signal": View("confirm.html", "tasks/default/approval", "textarea", ("button:has-text('Send signal')",)),
    "missing task": View("error.html", "tasks/default/missing", "text=Look in the history", status=404),
    "unknown path": View("error.html", "queue/mail", "text=no such page", status=404),
    "login": View("login.html", "actions", "[type=password]", (".menu summary", "text=Log out")),
}


SLOW_VIEWS = {
    "filtered history",
    "record",
    "unused kind",
    "new task",
    "hostile new task",
    "keys",
    "copy",
    "waiting task",
    "workflow",
    "question",
    "signal",
    "missing task",
    "unknown path",
    "login",
}


def view_names(*, slow: set[str]) -> list[object]:
    return [pytest.param(name, marks=pytest.mark.slow) if name in slow else name for name in VIEWS]


def open_view(tab: Tab, shop: Daemon, view: View) -> Page:
    page = tab(status=view.status)
    log_in(page, shop, view.path)
    for selector in view.clicks:
        page.locator(selector).first.click()
    expect(page.locator(view.shows).first).to_be_visible()
    page.wait_for_load_state()
    page.evaluate("$('main').removeAttribute('data-live')")  # no update may replace what is being checked
    return page


def test_every_page_has_a_view() -> None:
    pages = {name for name, source in TEMPLATES.items() if "{% extends" in source}
    with_own_tests = {"refused.html", "profile.html"}
    assert {view.template for view in VIEWS.values()} | with_own_tests == pages


@pytest.mark.parametrize("name", view_names(slow=SLOW_VIEWS))
def test_every_page_fits_a_desk_and_a_phone_by_day_and_by_night(tab: Tab, shop: Daemon, name: str) -> None:
    looks_right(open_view(tab, shop, VIEWS[name]))


@pytest.mark.axe
@pytest.mark.parametrize("name", view_names(slow=VIEWS.keys() - {"schedules"}))
def test_every_page_passes_axe_core(tab: Tab, shop: Daemon, name: str) -> None:
    assert axe_violations(open_view(tab, shop, VIEWS[name])) == []


@pytest.mark.axe
@pytest.mark.slow
def test_a_page_of_an_earlier_session_is_refused_with_a_way_on(tab: Tab, shop: Daemon) -> None:
    page = tab(status=403)
    log_in(page, shop, "queues/reports")
    page.request.get(shop.ask("console", user="anna")["link"], max_redirects=0)
    page.get_by_role("button", name="Resume").click()
    expect(page.locator("main")).to_contain_text("earlier session")
    looks_right(page)
    assert axe_violations(page) == []
    page.get_by_role("link", name="Open the current page").click()
    expect(page.get_by_role("button", name="Resume")).to_be_visible()


@pytest.mark.parametrize("width", [768, 932, 1101])
def test_the_bar_fits_a_tablet(tab: Tab, shop: Daemon, width: int) -> None:
    page = tab(width=width)
    log_in(page, shop, "actions")
    page.locator(".menu summary").click()
    expect(page.get_by_role("button", name="Log out")).to_be_in_viewport(ratio=1)
    assert page.evaluate("document.documentElement.scrollWidth") == width


def test_a_trailing_slash_is_removed_by_a_relative_redirect(tab: Tab, shop: Daemon) -> None:
    page = tab()
    base = log_in(page, shop, "actions")
    location = page.request.get(f"{base}queues/mail/?state=retry", max_redirects=0).headers["location"]
    assert urljoin("https://proxy.test/tasks/queues/mail/", location) == (
        "https://proxy.test/tasks/queues/mail?state=retry"
    )


def test_the_title_is_in_the_bar_and_the_tab_but_only_after_the_login(tab: Tab, shop: Daemon) -> None:
    page = tab(script=False)
    base = log_in(page, shop, "actions")
    assert page.locator(".top .home").text_content() == f"{EVIL} {LONG[:60]}"
    assert page.title() == f"Action log · {EVIL} {LONG[:60]} · chronosd"
    page.context.clear_cookies()
    page.goto(base)
    assert (page.title(), LONG[:60] in page.content()) == ("Log in · chronosd", False)


def test_a_phone_shows_all_tabs_with_room_between_them(tab: Tab, shop: Daemon) -> None:
    page = tab(width=390)
    log_in(page, shop, "find")
    labels = page.locator(".top nav a").evaluate_all("""links => links.map((link) => {
      const text = new Range();
      text.selectNodeContents(link);
      return text.getBoundingClientRect().toJSON();
    })""")
    assert max(label["right"] for label in labels) <= 390
    for label, following in pairwise(labels):
        assert following["left"] - label["right"] >= 12 or following["top"] > label["bottom"]


@pytest.mark.slow
def test_a_phone_folds_the_filters_of_the_history_unless_they_are_in_use(tab: Tab, shop: Daemon) -> None:
    page = tab(script=False)
    log_in(page, shop, "history")
    outcome = page.get_by_label("Outcome")
    expect(outcome).to_be_visible()
    page.set_viewport_size({"width": 390, "height": 800})
    assert page.locator(".filters").bounding_box()["height"] <= 80
    page.get_by_label("More filters").check()
    outcome.select_option("succeeded")
    page.get_by_role("button", name="Filter").click()
    expect(page.get_by_role("link", name="Show all")).to_be_visible()
    expect(page.locator("tbody")).not_to_contain_text("archived")
    expect(outcome).to_be_visible()


@pytest.mark.slow
def test_the_page_of_a_kind_has_only_its_own_errors_and_needs_no_script(tab: Tab, shop: Daemon) -> None:
    page = tab(script=False)
    log_in(page, shop, "kinds/mail:send")
    wait_until(
        lambda: page.reload() and page.locator("main:has(.letter):has(#records tr + tr) .chart").count()
    )
    expect(page.locator(".letter summary > b")).to_have_text(["41", "1"])
    expect(page.locator(".letter .error").first).to_contain_text("SMTPServerDisconnected")
    expect(page.locator("#records tbody .name")).to_have_text(["mail:send"] * 10)


def inspect(shop: Daemon) -> Inspector:
    return Inspector(shop.redis_url, namespace=shop.namespace, timeout=LONG_S)


@pytest.mark.slow
def test_a_ticked_row_holds_the_page_and_an_update_keeps_where_one_was(tab: Tab, shop: Daemon) -> None:
    page = tab(height=500)
    log_in(page, shop, "queues/mail?state=scheduled")
    rows = page.locator("tbody tr")
    ids = rows.evaluate_all("rows => rows.map((row) => row.id)")
    page.get_by_role("checkbox").nth(3).check()
    page.mouse.move(0, 0)
    page.evaluate("scrollTo(0, 300)")
    with inspect(shop) as inspector:
        inspector.delete_task(ids[40].removeprefix("t-"), "mail")
    page.evaluate("refresh()")  # as the timer does
    expect(page.locator(".live")).to_have_text("Held")
    assert rows.evaluate_all("rows => rows.map((row) => row.id)") == ids, "no row comes, goes or moves"
    page.evaluate("document.activeElement.blur()")
    page.keyboard.press("Escape")
    expect(page.locator(".tabs [aria-current]")).to_have_text("Scheduled 59")
    expect(page.locator(".live")).to_have_text("Live")
    assert page.evaluate("scrollY") == 300


def test_the_focus_holds_a_reason_and_an_update_keeps_it_open(tab: Tab, shop: Daemon) -> None:
    page = tab()
    log_in(page, shop, "dead?queue=mail")
    reason = page.locator(".letter").first
    expect(reason.locator("summary b")).to_have_text("41")
    reason.locator("summary").press("Enter")
    with inspect(shop) as inspector:
        inspector.delete_task(inspector.list_tasks("mail", "archived").tasks[0].id, "mail")
    expect(page.locator(".live")).to_have_text("Held")
    reason.locator("summary").blur()
    expect(reason.locator("summary b")).to_have_text("40")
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
