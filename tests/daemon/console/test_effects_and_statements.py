"""In a real browser, an action has the effect that the operator expects, and pages say what has happened."""

import re

import pytest

from chronosd import Chain, State
from tests.support.apps.celery_deployment import OnChronosd
from tests.support.interfaces.browser import expect, log_in
from tests.support.processes import OF_THE_SESSION
from tests.support.waiting import LONG_S, wait_until

pytestmark = [pytest.mark.browser, pytest.mark.slow]

PROGRAM = """
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

from chronosd import SkipRetry, handler, current_task

@app.task
def charge(fails):
    assert not fails

@app.task
def fatal():
    os.kill(os.getpid(), 9)

due = {"task": "shop.charge", "schedule": 3600, "last_run_at": datetime(2020, 1, 1, tzinfo=UTC)}
app.conf.beat_schedule = {"good": {**due, "args": [False]}, "bad": {**due, "args": [True]}}

@handler("refund", retention="1h")
def refund():
    if current_task().wait_for("approval", timeout=None):
        current_task().step("payment", note, "paid")

@handler("call")
def call(error: str = "", until: str = ""):
    if error and not (until and os.path.exists(until)):
        raise SkipRetry(error)

@handler("book", retention="1h")
def book(count: int, amount: Decimal, extra: Any = None):
    if count < 0:
        raise SkipRetry("negative")
    return str(amount)
"""
QUEUES = ["celery", "default", "errors"]


@pytest.fixture(scope="module")
def shop(server, tmp_path_factory):
    keys = {
        "handlers": ["shop"],
        "queues": QUEUES,
        "beat": True,
        "history": {},
        "schedules": {"nightly": {"kind": "call", "cron": "0 3 29 2 *"}},
        "http": {"listen": "127.0.0.1:0", "console": True, "enqueue": {"book": {}}},
    }
    directory = tmp_path_factory.mktemp("shop")
    with OnChronosd(directory, PROGRAM, redis_url=server.url, namespace="truth", **keys) as one:
        OF_THE_SESSION.add(one.start().pid)
        yield one
        OF_THE_SESSION.discard(one.pid)


@pytest.fixture
def namespace():
    """The namespace of ``shop``."""
    return "truth"


@pytest.fixture
def page(tab, shop):
    page = tab(status=404)
    log_in(page, shop)
    return page


def visit(page, path):
    page.goto(re.match(r"http://[^/]+/", page.url)[0] + path)


def press(scope, name):
    """Uses the keyboard, because a new button ignores the pointer at first."""
    button = scope.get_by_role("button", name=name, exact=True).first
    with button.page.expect_navigation():
        button.press("Enter")


def approve(page, inspector, task, value):
    wait_until(lambda: inspector.find_task(task.id).waits_for)
    visit(page, f"tasks/default/{task.id}")
    press(page, "Send signal…")
    page.get_by_label("Value").fill(value)
    press(page, "Send signal")
    wait_until(lambda: inspector.find_task(task.id).state is State.COMPLETED)


def test_actions_have_the_expected_effects(page, shop, client, inspector):
    refund = client.enqueue("refund", {}, retention="1h")
    approve(page, inspector, refund, "true")
    page.reload()
    press(page, "Run again")
    expect(page.get_by_role("alert")).to_contain_text("are repeated: 'approval', 'payment'")
    assert inspector.find_task(refund.id).state is State.COMPLETED

    errors = {
        "5b1c4711-9e0a": "API error\ncard declined",
        "47119e0a-5b1c": "API error\nupstream timeout",
        "third": "no order 4711",
    }
    for task_id, error in errors.items():  # one by one, because the page lists them as they have failed
        task = client.enqueue("call", {"error": error}, queue="errors", task_id=task_id)
        wait_until(lambda task=task: inspector.find_task(task.id).state is State.ARCHIVED)
    visit(page, "queues/errors?state=archived&text=4711")
    press(page, "Delete all…")
    press(page, "Delete 1 dead letter")
    wait_until(lambda: inspector.queue_stats("errors").archived == 2)
    visit(page, "dead?queue=errors")
    expect(page.locator(".letter .error")).to_have_text([re.compile("card declined"), re.compile("timeout")])

    client.enqueue("call", {}, key="globex", queue="unserved")
    visit(page, "queues/unserved")
    page.get_by_label("Key", exact=True).first.fill("golbex")
    press(page, "Pause key")
    expect(page.locator(".notice.red")).to_contain_text("has the key 'golbex' (did you mean 'globex'?)")

    original = client.enqueue("book", {"count": -1, "amount": "1"}, priority=7)
    wait_until(lambda: inspector.find_task(original.id).state is State.ARCHIVED)
    page.set_viewport_size({"width": 320, "height": 480})
    visit(page, f"tasks/default/{original.id}")
    press(page, "Enqueue a copy…")
    for count, refusal in {"true": "expected a number", '1, "count": 2': "more than once", "1": ""}.items():
        page.get_by_label("Arguments").fill(f'{{"count": {count}, "amount": 0.10, "extra": 0.10}}')
        press(page, "Enqueue")
        if refusal:
            expect(page.locator("#error")).to_contain_text(refusal)
            expect(page.locator("#error")).to_be_in_viewport(ratio=1)
    copy_id = page.url.rpartition("/")[2]
    assert (client.result(copy_id, timeout=LONG_S), inspector.find_task(copy_id).priority) == ("0.10", 7)


def test_pages_say_what_has_happened_to_tasks(page, shop, client, inspector):
    visit(page, "schedules")
    bad, good = (page.locator(f'[id="s-shop:{name}#beat"] [data-l=last] a') for name in ("bad", "good"))
    expect(good).to_have_text("Succeeded")
    expect(bad).to_have_text("Dead letter")
    expect(page.locator(".head")).to_contain_text('have no "Pause"')
    bad.click()
    expect(page.locator("pre", has_text="AssertionError").first).to_be_visible()

    refund = client.enqueue("refund", {}, retention="1h")
    approve(page, inspector, refund, "false")
    visit(page, "actions")
    expect(page.locator("tr", has_text=refund.id)).to_contain_text(re.compile("value (delivered|not yet)"))

    shop.script("fatal.apply_async(task_id='lost')")
    wait_until(lambda: inspector.ended_tasks(task_id="lost").tasks)
    visit(page, "tasks/celery/lost")
    expect(page.locator("section", has_text="Unsuccessful attempts").locator("tbody tr")).to_have_count(1)
    visit(page, "history?id=lost")
    expect(page.locator("dt:text('Attempts') + dd")).to_have_text("1")

    later = client.enqueue("call", {}, delay="1h")
    visit(page, f"tasks/default/{later.id}")
    page.mouse.move(0, 0)
    inspector.run_task(later.id)
    expect(page.locator(".head")).to_contain_text(re.compile("succeeded .* from the history"))


def test_the_page_after_an_action_shows_the_new_state(tab, shop, client, inspector):
    page = tab(script=False)  # so that no refresh corrects the page
    chain = client.enqueue_chain(Chain().then("call", {"error": "down", "until": "up"}).then("call", {}))
    wait_until(lambda: inspector.workflow(chain).state == "blocked")
    log_in(page, shop, "active")
    press(page, "Stop fetching")
    expect(page.locator(".host .amber")).to_have_text("quiet")
    press(page, "Resume fetching")
    visit(page, "")
    blocked = page.get_by_text("1 workflow is blocked")
    wait_until(lambda: page.reload() and blocked.count())
    (shop.directory / "up").touch()
    visit(page, f"workflows/{chain.id}")
    press(page, "Run 1 failed task")
    expect(page.locator(".head")).not_to_contain_text("Blocked")
    visit(page, "")
    expect(blocked).to_have_count(0)
    press(page, "Stop fetching")
    press(page, "Resume fetching")
    expect(page.get_by_role("button", name="Resume")).to_have_count(0)


def test_pages_say_what_has_happened_to_the_daemon(page, shop):
    visit(page, "schedules")
    row = page.locator("tr", has_text="nightly")
    press(row, "Run now")
    wait_until(lambda: page.reload() and "Succeeded" in row.inner_text())
    shop.config_path.write_text(shop.config_path.read_text().replace("0 3 29", "0 4 29"))
    shop.redeploy()
    wait_until(lambda: page.reload() and row.count() == 1 and "0 4 29" in row.inner_text())
    expect(row).to_contain_text("Succeeded")

    shop.write_program("raise RuntimeError('broken on purpose')")
    try:
        visit(page, "active")
        press(page, "Restart")
        visit(page, "actions")
        expect(page.locator("tr", has_text="restart").locator(".red")).to_have_text("failed")
        expect(page.locator("tr", has_text="reload")).to_contain_text("succeeded")
    finally:
        shop.write_program(PROGRAM)


def test_the_menu_and_the_footer_fit_a_narrow_screen(tab, shop):
    page = tab(width=320)
    page.goto(shop.ask("console", user="W" * 30)["link"])
    server = page.locator("footer span", has_text="namespace")
    server.evaluate("span => span.prepend('rediss://primary.production.cache.eucentral1.example.com ')")
    page.locator(".menu summary").click()
    for part in page.locator(".menu > *, footer > :visible").all():
        box = part.bounding_box()
        assert 0 <= box["x"] <= 320 - box["width"], part.inner_text()
