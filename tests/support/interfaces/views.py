"""A task as `chronosd task show` and the console present it, without a daemon."""

import asyncio
import html
import re
from pathlib import Path
from unittest.mock import patch

from click.testing import CliRunner

from chronosd.cli.task.command import show
from chronosd.config.load import parse
from chronosd.ipc.shared_status import ConsoleSpec, SharedStatus
from chronosd.web.console import sources
from chronosd.web.console.app import build
from tests.support.interfaces.visitor import Answer, Visitor
from tests.support.waiting import LONG_S


def console_spec(url: str, namespace: str) -> ConsoleSpec:
    text = f"redis: {url}\nnamespace: {namespace}\nqueues: [mail]\nhandlers: {{k: m:f}}\n"
    config = parse(text, source="chronos.yaml", base=Path("/"), env={})
    return ConsoleSpec(config, url, b"", b"")


def visitor(url: str, namespace: str) -> Visitor:
    return Visitor(build(SharedStatus(), console_spec(url, namespace)))


async def get(browser: Visitor, path: str, **headers: str) -> Answer:
    return await browser.send("GET", path, headers, [])


def form_with(answer, part):
    """The hidden fields of the first form of a page that contains this text."""
    form = next(form for form in re.findall(r"<form.*?</form>", answer.text, re.DOTALL) if part in form)
    fields = re.findall(r'type="hidden" name="([^"]*)" value="([^"]*)"', form)
    return [(name, html.unescape(value)) for name, value in fields]


def shown(url: str, namespace: str, *words: str) -> str:
    result = CliRunner().invoke(show, [*words, "--redis", url, "--namespace", namespace])
    assert result.exit_code == 0, result.output
    return result.stdout


async def get_complete(browser: Visitor, path: str) -> Answer:
    """Gets a console page twice, because the first response omits the values that are slow to read."""
    earlier = asyncio.all_tasks()
    await get(browser, path)
    while readings := asyncio.all_tasks() - earlier:
        await asyncio.wait(readings)
    return await get(browser, path)


def page(url: str, namespace: str, path: str) -> str:
    with patch.object(sources, "_LIMIT_S", LONG_S):  # on a busy machine, the page would omit values
        answer = asyncio.run(get_complete(visitor(url, namespace), path))
    assert answer.status == 200
    return answer.text
