"""A kind's profile in a browser."""

import pytest

from tests.support.interfaces.appearance import axe_violations, looks_right
from tests.support.interfaces.browser import expect, log_in

SOURCE = """
import queue, time

def fetch():
    try: queue.Queue().get(timeout=0.1)  # <b>text</b>
    except queue.Empty: pass

def render():
    until = time.monotonic() + 0.05
    while time.monotonic() < until: pass

def report(task):
    while True:
        fetch()
        render()
"""


@pytest.mark.slow
@pytest.mark.browser
@pytest.mark.axe
def test_the_button_leads_to_the_lines_and_a_flame_graph_that_fits_a_phone(daemon, client, tab):
    http = {"listen": "127.0.0.1:0", "console": True}
    one = daemon(handlers=SOURCE, config={"handlers": {"report": "handlers:report"}}, http=http).start()
    client.enqueue("report")
    page = tab(has_touch=True)
    log_in(page, one, "kinds/report/profile")
    expect(page.locator("main")).to_contain_text("has none of this kind")
    page.get_by_role("link", name="report").click()
    # A test cannot read a page while it is being left, so the page records the button's labels.
    page.evaluate("""() => {
        const button = document.querySelector("[value=profile]");
        const record = () => (sessionStorage.labels += button.textContent);
        new MutationObserver(record).observe(button, { childList: true });
    }""")
    page.get_by_role("button", name="Profile for 10 s").click()
    expect(page.locator("tbody")).to_contain_text("# <b>text</b>")
    expect(page.locator(".flame .waiting text", has_text="Queue.get")).to_be_visible()
    expect(page.locator(".flame .computing text", has_text="render (handlers.py:10)")).to_be_visible()
    assert "Profiling… 0 s" in page.evaluate("sessionStorage.labels ?? ''")
    page.set_viewport_size({"width": 390, "height": 800})
    page.locator(".flame .computing", has_text="render (handlers.py:10)").tap()
    expect(page.locator("output.tapped")).to_contain_text("render (handlers.py:10)")
    expect(page.locator("output.tapped")).to_be_in_viewport()
    looks_right(page)
    assert axe_violations(page) == []
