"""A real browser for tests: Chromium from PATH, driven by playwright.

Tests that use it carry the marker ``browser``. Each file has a browser of its own: playwright occupies the
event loop of the main thread, and other files use ``asyncio.run``.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import psutil
import pytest

from tests.needs import chromium_path
from tests.support.daemons.daemon import Daemon
from tests.support.processes import OF_THE_SESSION

if TYPE_CHECKING:
    from playwright.sync_api import Browser, ConsoleMessage, Page

LIMIT_MS = 20_000
"""How long the browser waits for what a test expects: the machine may be busy."""

Tab = Callable[..., "Page"]


@pytest.fixture(scope="module")
def chromium() -> Iterator[Browser]:
    """One browser for all tests of a file."""
    from playwright.sync_api import expect, sync_playwright

    expect.set_options(timeout=LIMIT_MS)
    before = _descendants()
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=chromium_path(),
            chromium_sandbox=os.geteuid() != 0,  # Chromium refuses to start as root with it
            args=[
                "--disable-gpu",
                "--disable-quic",
                "--disable-background-networking",
                "--disable-component-update",
            ],
        )
        own = _descendants() - before
        OF_THE_SESSION.update(own)
        yield browser
        browser.close()
    OF_THE_SESSION.difference_update(own)


def _descendants() -> set[int]:
    """Returns the pids of this process's descendants. Chromium's helpers may become direct children."""
    return {child.pid for child in psutil.Process().children(recursive=True)}


@pytest.fixture
def tab(chromium: Browser) -> Iterator[Tab]:
    """Yields a function that opens a tab with its own cookies: ``tab(width=390, dark=True, script=False)``.

    The test fails if a page writes to the browser's console, throws, or opens a dialog. Chromium logs each
    HTTP error status to its console; ``status=404`` allows that status.
    """
    said: list[str] = []
    with contextlib.ExitStack() as stack:

        def open_tab(
            width: int = 1280,
            height: int = 800,
            *,
            dark: bool = False,
            script: bool = True,
            status: int = 200,
            **options: Any,
        ) -> Page:
            context = chromium.new_context(
                viewport={"width": width, "height": height},
                color_scheme="dark" if dark else "light",
                java_script_enabled=script,
                **options,
            )
            stack.callback(context.close)
            context.set_default_timeout(LIMIT_MS)
            page = context.new_page()

            def record(message: ConsoleMessage) -> None:
                if f"responded with a status of {status}" not in message.text:
                    said.append(f"{page.url}: {message.text}")

            page.on("console", record)
            page.on("pageerror", lambda error: said.append(f"{page.url}: {error}"))
            page.on("dialog", lambda dialog: (said.append(f"{page.url}: dialog"), dialog.dismiss()))
            return page

        yield open_tab
    assert not said, said


def expect(what: Any) -> Any:
    """Calls playwright's ``expect``, whose assertions wait for their condition.

    The import is late, so that tests can be collected without playwright.
    """
    from playwright.sync_api import expect as waiting

    return waiting(what)


def log_in(page: Page, daemon: Daemon, path: str = "") -> str:
    """Logs in with a link from ``chronosd console``, opens ``path``, and returns the console's URL."""
    link = daemon.ask("console", user="anna")["link"]
    assert page.request.get(link, max_redirects=0).status == 303
    base = str(link.partition("login?")[0])
    page.goto(base + path)
    return base
