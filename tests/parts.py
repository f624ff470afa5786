"""``--part 2/3`` runs the second of three parts of the selected tests, so that machines can share a run.

A file's path alone decides its part, so each test is in exactly one part, with its module's fixtures.
"""

import re
from argparse import ArgumentTypeError
from zlib import crc32

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", type=_part, metavar="N/COUNT", help="run only this part of the test files")


def _part(text: str) -> tuple[int, int]:
    found = re.fullmatch(r"(\d+)/(\d+)", text)
    if not (found and 1 <= int(found[1]) <= int(found[2])):
        raise ArgumentTypeError(f"expected a part and the number of parts, such as 2/3, got {text!r}")
    return int(found[1]), int(found[2])


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if (part := config.getoption("--part")) is None:
        return
    number, count = part
    others = {item for item in items if crc32(item.nodeid.partition("::")[0].encode()) % count != number - 1}
    config.hook.pytest_deselected(items=list(others))
    items[:] = [item for item in items if item not in others]
