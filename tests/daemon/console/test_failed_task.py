"""The page of a failed task explains the failure, in a real browser."""

import pytest

from chronosd import State
from chronosd.web.console.render import encode
from tests.support.interfaces.browser import expect, log_in
from tests.support.waiting import LONG_S, wait_until

pytestmark = pytest.mark.browser

MARKUP = "<img src=x onerror=alert(1)><script>alert(2)</script>{{ 7 * 7 }}"
HANDLERS = """
    import logging
    from sqlalchemy import create_engine, text
    from chronosd import current_task, handler

    log = logging.getLogger("shop")

    def save_order(connection):
        connection.execute(text("INSERT INTO orders VALUES (1), (1)"))

    @handler("order")
    def order(remark: str):
        if current_task().attempt == 1:
            raise ConnectionError("the first attempt")
        log.info("reserving stock")
        log.warning("remark: %s", remark)
        log.info("saving")
        with create_engine("sqlite://").begin() as connection:
            connection.execute(text("CREATE TABLE orders (id INTEGER PRIMARY KEY)"))
            save_order(connection)

    @handler("fine")
    def fine():
        return 7
"""


@pytest.mark.slow
def test_a_failed_task_shows_its_log_and_its_own_line_and_a_result_its_run(daemon, client, inspector, tab):
    config = {
        "handlers": ["handlers"],
        "retry": {"base": "1ms", "cap": "1ms"},
        "http": {"listen": "127.0.0.1:0", "console": True},
    }
    one = daemon(handlers=HANDLERS, config=config).start()
    task = client.enqueue("order", {"remark": f"{MARKUP}\x1b[2J\u202e"}, max_retry=1)
    wait_until(lambda: inspector.show_task("default", task.id).state is State.ARCHIVED)
    page = tab()
    base = log_in(page, one, f"tasks/default/{encode(task.id)}")
    expect(page.locator("#log h2")).to_have_text("Log of attempt 2")
    assert [line.partition("Z ")[2] for line in page.locator("#log pre").inner_text().splitlines()] == [
        "info    shop: reserving stock",
        f"warning shop: remark: {MARKUP}\\x1b[2J\\u202e",
        "info    shop: saving",
    ]
    expect(page.locator("main img, main script")).to_have_count(0)
    expect(page.locator("pre").first).to_contain_text('connection.execute(text("INSERT INTO orders')
    expect(page.locator("#earlier-stack")).to_contain_text('raise ConnectionError("the first attempt")')

    kept = client.enqueue("fine", {}, retention="1h")
    assert client.result(kept, timeout=LONG_S) == 7
    page.goto(f"{base}tasks/default/{encode(kept.id)}")
    expect(page.locator("dl.facts dt", has_text="Started")).to_have_count(1)
    expect(page.locator("dl.facts dt", has_text="Run time")).to_have_count(1)
    expect(page.locator("main")).to_contain_text(inspector.show_task("default", kept.id).success.worker)
