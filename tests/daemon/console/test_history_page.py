"""Finding an ended task in a browser."""

import pytest

from tests.support.interfaces.browser import expect, log_in
from tests.support.queues.bench import Bench
from tests.support.queues.ended import add, record


@pytest.mark.slow
@pytest.mark.browser
@pytest.mark.parametrize("width", [1280, 390])
def test_the_filter_leads_to_the_record_of_a_task(daemon, redis, runner, namespace, tab, width):
    one = daemon(http={"listen": "127.0.0.1:0", "console": True}, history={"keep": "1d"}).start()
    wanted = record("wanted", args='{"to":"acme"}' + "x" * 400, ending="<b>invoice 7</b>", attempt=3)
    others = (record(str(n), args=f"customer-{n}") for n in range(30_000))
    add(Bench(redis, runner, namespace, "default"), [wanted, *others])
    page = tab(width=width)
    log_in(page, one, "history")
    expect(page.locator("tbody tr")).to_have_count(50)
    page.get_by_label("Text").fill("acme")
    page.keyboard.press("Enter")
    expect(page.locator(".pager")).to_contain_text("Searched 30,001 records")
    for part in ("html", ".top nav"):
        assert page.locator(part).evaluate("part => part.scrollWidth <= part.clientWidth"), part
    page.locator("tbody a.name").click()
    expect(page.locator("main pre").last).to_have_text("<b>invoice 7</b>")
    expect(page.locator("main dd")).to_have_text(["250ms", "3", "web1-1"])
