"""``--cost-report FILE`` records the CPU time of each test that is not marked ``slow``.

It includes the test's daemons and servers. A shared fixture counts for the test that sets it up.
"""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.processes import cpu_s


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--cost-report",
        type=Path,
        metavar="FILE",
        help="append the CPU seconds and id of each test that is not marked slow to this file",
    )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    path = item.config.getoption("--cost-report")
    if path is None or item.get_closest_marker("slow"):
        return (yield)
    before_s = cpu_s(os.getpid())
    result = yield
    with path.open("a") as file:
        file.write(f"{cpu_s(os.getpid()) - before_s:.2f}\t{item.nodeid}\n")
    return result
