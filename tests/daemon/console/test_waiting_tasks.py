"""An approver finds a waiting task and sends its signal, in a real browser over a real daemon."""

import pytest

from chronosd import Client, Inspector
from chronosd.config.users import User, hash_password, write_users
from tests.support.daemons.daemon import MakeDaemon
from tests.support.interfaces.appearance import looks_right
from tests.support.interfaces.browser import Tab, expect, log_in
from tests.support.waiting import wait_until

pytestmark = pytest.mark.browser

MARKUP = "<img src=x onerror=alert(1)>"

HANDLERS = f"""
    from dataclasses import dataclass
    from chronosd import Signal, current_task, handler

    @dataclass
    class Approval:
        note: str

    @handler("review", retention="1h")  # else its page may be gone when the browser returns to it
    def review() -> str:
        options = {{"yes": Signal({MARKUP!r}, type=Approval), "no": Signal("reject")}}
        return current_task().first("decide", options, timeout="1d")[1].note

    @handler("refund")
    def refund() -> str:
        current_task().step("validate", lambda: {MARKUP!r})
        current_task().step("reserve", lambda: 7)
        return current_task().run("ask", review.bind())
"""


@pytest.mark.slow
def test_a_waiting_task_is_found_and_its_child_gets_the_signal(
    daemon: MakeDaemon, client: Client, inspector: Inspector, tab: Tab
) -> None:
    """``tab`` comes last, so that its pages stop polling before the daemon stops."""
    http = {"listen": "127.0.0.1:0", "console": True, "users_file": "users"}
    running = daemon(handlers=HANDLERS, config={"handlers": ["handlers"], "http": http})
    write_users(running.directory / "users", {"bob": User("bob", "read", hash_password("correct horse"))})
    running.start()
    parent = client.enqueue("refund", {}, retention="1h")
    wait_until(lambda: inspector.find_task(parent.id).waits_for)
    child = inspector.find_task(parent.id).subtasks["ask"] + ":0"
    wait_until(lambda: inspector.find_task(child).waits_for)

    page = tab()
    base = log_in(page, running)
    page.get_by_role("link", name="Waiting", exact=True).click()
    expect(page.locator("tbody tr", has_text="refund")).to_contain_text("subtask 'ask'")
    expect(page.locator("tbody tr", has_text="review")).to_contain_text(f"signal '{MARKUP}'")
    looks_right(page)
    page.get_by_role("link", name="refund").click()
    expect(page.locator("#steps .name")).to_have_text(["validate", "reserve", "ask"])
    expect(page.locator(".head")).to_contain_text("Waiting since")
    expect(page.locator("#steps li", has_text="validate")).to_contain_text(MARKUP)
    expect(page.locator("#steps li", has_text="ask")).to_contain_text("review · waiting")
    page.get_by_role("link", name="review").click()
    expect(page.locator("#steps li li .name")).to_have_count(2)
    expect(page.locator("#parent")).to_have_text("A subtask of refund")
    looks_right(page)

    viewer = tab()
    viewer.goto(page.url)
    viewer.get_by_label("Name").fill("bob")
    viewer.get_by_label("Password").fill("correct horse")
    viewer.keyboard.press("Enter")
    expect(viewer.locator("#steps")).to_contain_text(MARKUP)
    expect(viewer.get_by_role("button", name="Send signal")).to_have_count(0)
    form = {"do": "signal", "queue": "default", "task": child, "name": "reject", "value": "1", "sure": "yes"}
    form["token"] = viewer.locator("[name=token]").first.input_value()
    refused = viewer.request.post(f"{base}do", form=form, headers={"sec-fetch-site": "same-origin"})
    assert (refused.status, "requires the role operate" in refused.text()) == (403, True)
    assert (inspector.find_task(child).signals, inspector.actions()) == ({}, ())

    send = page.locator("#steps li li", has_text=MARKUP).get_by_role("button", name="Send signal")
    client.signal(child, MARKUP, 7)
    expect(page.locator("#steps")).to_contain_text("The last value was rejected")
    wait_until(lambda: inspector.find_task(child).is_sleeping)
    send.click()
    field = page.get_by_label("Value, as JSON")
    for value, problem in (("\n</textarea>wo", "not valid JSON"), ("NaN", "not valid JSON")):
        field.fill("")
        field.press_sequentially(value)  # the keyboard shortcuts must not take its letters
        with page.expect_navigation():
            page.get_by_role("button", name="Send signal").click()
        expect(page.get_by_role("alert")).to_contain_text(problem)
        expect(field).to_have_value(value)
    field.fill(f'{{"note": "{MARKUP}"}}')
    page.get_by_role("button", name="Send signal").click()
    expect(page.locator(".notice")).to_contain_text(f"Signal {MARKUP} is sent to task {child} (review)")

    page.goto(f"{base}tasks/default/{parent.id}")
    expect(page.locator(".head")).to_contain_text("Completed")
    expect(page.locator("#steps li", has_text="ask")).to_contain_text("review · completed")
    assert client.result(parent) == MARKUP
    assert [(one.action, one.user, one.source, one.task) for one in inspector.actions()] == [
        ("task signal", "anna", "console", child)
    ]
