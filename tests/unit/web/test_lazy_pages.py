"""Pages load at their first request, which gets an answer whatever happens meanwhile."""

import asyncio
import subprocess
import sys
import threading

import pytest
from starlette.responses import PlainTextResponse

from chronosd.web.lazy_pages import LazyPages
from tests.support.waiting import LONG_S


async def get(pages):
    sent = asyncio.Queue()
    await pages({"type": "http"}, None, sent.put)
    return sent.get_nowait()["status"], sent.get_nowait()["body"].decode()


def test_concurrent_requests_load_the_pages_once_and_not_on_the_event_loop():
    threads, may_end = [], threading.Event()

    def load():
        threads.append(threading.current_thread())
        may_end.wait(LONG_S)
        return PlainTextResponse("page")

    async def visit():
        pages = LazyPages(load)
        requests = asyncio.gather(get(pages), get(pages))
        await asyncio.sleep(0)
        may_end.set()
        return await requests

    assert asyncio.run(visit()) == [(200, "page")] * 2
    assert [thread is threading.current_thread() for thread in threads] == [False]


def test_a_failed_load_is_explained_and_tried_again():
    installed = []
    pages = LazyPages(installed.pop)
    assert asyncio.run(get(pages)) == (503, "Cannot load the pages; see the daemon's log, and restart it.\n")
    installed.append(PlainTextResponse("page"))
    assert asyncio.run(get(pages)) == (200, "page")


def test_a_request_is_answered_if_the_server_stops_during_the_load():
    may_end = threading.Event()

    async def visit():
        request = asyncio.create_task(get(LazyPages(lambda: may_end.wait(LONG_S))))
        await asyncio.sleep(0)
        request.cancel()
        may_end.set()
        return await request

    assert asyncio.run(visit()) == (503, "The daemon is reloading or stopping; try again.\n")


@pytest.mark.integration
def test_a_web_process_begins_without_the_console_and_its_libraries():
    script = """
import pathlib, sys
from chronosd.config.load import parse
from chronosd.web.app import ConsoleSpec, Rates, SharedStatus, build
text = "{queues: [q], handlers: {k: 'm:f'}, http: {listen: '127.0.0.1:0', console: true}}"
config = parse(text, source="chronos.yaml", base=pathlib.Path())
for console in (None, ConsoleSpec(config, "redis://localhost", b"", b"")):
    build(SharedStatus(), Rates(), console)
print(*sys.modules)
"""
    loaded = subprocess.check_output([sys.executable, "-c", script], text=True, timeout=LONG_S).split()
    assert {"jinja2", "chronosd.web.console", "chronosd.inspector"}.isdisjoint(loaded)
