"""A task's page shows the task's output as it grows, in a real browser."""

import pytest

from chronosd import Client
from tests.support.daemons.daemon import Daemon
from tests.support.interfaces.appearance import looks_right
from tests.support.interfaces.browser import expect, log_in
from tests.support.waiting import LONG_S

pytestmark = pytest.mark.browser

HANDLERS = """
    from chronosd import Task

    def echo(task: Task[dict]) -> None:
        task.emit("<img src=x onerror=alert(1)> pg://app:hun")
        task.wait_for("more", timeout="1h")
        task.emit("ter2@db\\n" + "line\\n" * 100 + "the end")
"""
IS_AT_ITS_END = (
    "(pre) => pre.firstChild.getBoundingClientRect().bottom <= pre.getBoundingClientRect().bottom"
    " && pre.scrollHeight > pre.clientHeight"
)


def test_the_page_shows_new_output_as_masked_text_and_keeps_its_end_in_view(tab, server, namespace, tmp_path):
    config = {"handlers": {"echo": "handlers:echo"}, "http": {"listen": "127.0.0.1:0", "console": True}}
    with (
        Daemon(
            tmp_path, redis_url=server.url, namespace=namespace, handlers=HANDLERS, config=config
        ) as daemon,
        Client(server.url, namespace=namespace, timeout=LONG_S) as client,
    ):
        daemon.start()
        client.enqueue("echo", {}, task_id="a")
        page = tab()
        log_in(page, daemon, "tasks/default/a")
        output = page.locator("#output pre")
        expect(output).to_have_text("<img src=x onerror=alert(1)> pg://app:***masked***")
        client.signal("a", "more")
        expect(output).to_contain_text("pg://app:***masked***@db line")
        assert output.evaluate(IS_AT_ITS_END)
        looks_right(page)
        page.close()
