"""The console's pages while Redis does not answer, when nothing has changed, and with a wrong clock."""

import asyncio
import time

import pytest

from chronosd import Client
from tests.support.interfaces.views import get, visitor
from tests.support.servers.proxy import Proxy
from tests.support.waiting import LONG_S


def test_pages_show_the_last_numbers_while_redis_is_away(proxy: Proxy, namespace: str) -> None:
    with Client(proxy.url, namespace=namespace, timeout=LONG_S) as client:
        for _ in range(17):
            client.enqueue("k", {}, queue="mail")
    browser = visitor(proxy.url, namespace)

    async def visit() -> None:
        assert "Pending <span>17</span>" in (await get(browser, "/queues/mail")).text
        proxy.mode = "mute"
        old = await get(browser, "/queues/mail")
        assert old.status == 200
        assert "Redis does not answer" in old.text
        assert "Pending <span>17</span>" in old.text
        unknown = await get(browser, "/queues/other")
        assert unknown.status == 503
        assert "Redis does not answer" in unknown.text
        proxy.mode = "pass"
        # The timeout of 2 s counted as a slow reading, and the next one came 20 s later.
        async with asyncio.timeout(12):
            while "Redis does not answer" in (await get(browser, "/queues/mail")).text:  # noqa: ASYNC110 - polls
                await asyncio.sleep(0.05)

    asyncio.run(visit())


def test_the_list_of_waiting_tasks_is_not_empty_because_redis_is_away(proxy: Proxy, namespace: str) -> None:
    proxy.mode = "mute"
    answer = asyncio.run(get(visitor(proxy.url, namespace), "/waiting"))
    assert answer.status == 503


def test_a_page_that_has_not_changed_is_not_sent_again(redis_url: str, namespace: str) -> None:
    browser = visitor(redis_url, namespace)

    async def visit() -> None:
        tag = (await get(browser, "/queues/mail")).headers["etag"]
        again = await get(browser, "/queues/mail", if_none_match=tag)
        assert (again.status, again.body) == (304, b"")
        with Client(redis_url, namespace=namespace, timeout=LONG_S) as client:
            client.enqueue("k", {}, queue="mail")
        assert (await get(browser, "/queues/mail", if_none_match=tag)).status == 200

    asyncio.run(visit())


def test_times_are_told_by_the_clock_of_the_server(
    redis_url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a host clock two hours ahead, what is due in an hour seemed late, and charts stayed empty."""
    with Client(redis_url, namespace=namespace, timeout=LONG_S) as client:
        client.enqueue("k", {}, queue="mail", delay="59m")
    browser, clock = visitor(redis_url, namespace), time.time
    monkeypatch.setattr(time, "time", lambda: clock() + 7200)
    page = asyncio.run(get(browser, "/queues/mail?state=scheduled"))
    assert "in 58m" in page.text


def test_a_queue_shows_the_beginning_of_long_arguments_as_json(redis_url: str, namespace: str) -> None:
    """The page had all of them, as Python writes them: ten megabytes for one task."""
    with Client(redis_url, namespace=namespace, timeout=LONG_S) as client:
        client.enqueue("k", {"is_new": True, "text": "x" * 100_000}, queue="mail")
    page = asyncio.run(get(visitor(redis_url, namespace), "/queues/mail"))
    assert "{&#34;is_new&#34;:true," in page.text.replace(" ", "")
    assert len(page.text) < 50_000
