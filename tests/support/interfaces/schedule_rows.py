"""Reads the page Schedules and ``schedule ls``."""

import html
import json
import re
from typing import Any

from click.testing import CliRunner

from chronosd.cli.schedule import ls
from tests.support.interfaces.views import page


def rows(url: str, namespace: str) -> dict[str, list[str]]:
    """The texts of the cells of each row of the page, by the schedule's name."""
    found = {}
    for row in re.findall(r'<tr id="s-.*?</tr>', page(url, namespace, "/schedules"), re.DOTALL):
        cells = [re.sub(r"<.*?>", "", cell) for cell in re.findall(r"<td.*?</td>", row, re.DOTALL)]
        name = re.findall(r'class="name">(.*?)<', row)[0]
        found[html.unescape(name)] = [" ".join(html.unescape(cell).split()) for cell in cells]
    return found


def last_task(url: str, namespace: str, name: str) -> str:
    """The words in a schedule's column Last task, up to the time; empty if it is not listed."""
    cells = rows(url, namespace).get(name)
    return re.sub(r" (yesterday, )?\d\d:\d\d.*", "", cells[4]) if cells else ""


def listed(url: str, namespace: str) -> dict[str, dict[str, Any]]:
    """The items of ``schedule ls --json``, by name."""
    result = CliRunner().invoke(ls, ["--json", "--redis", url, "--namespace", namespace])
    assert result.exit_code == 0, result.output
    return {item["name"]: item for item in json.loads(result.stdout)}
