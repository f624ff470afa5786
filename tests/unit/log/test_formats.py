"""Any value can be logged, with its passwords masked."""

import logging
from pathlib import Path
from typing import Any

from chronosd import log
from tests.support.rigs.log_lines import lines


def test_passwords_in_urls_are_masked_wherever_they_stand(target: Path) -> None:
    logger = log.get_logger("x")
    try:
        raise ConnectionError("cannot reach redis://user:hunter2@host:6379/0")
    except ConnectionError:
        logger.exception("at redis://:hunter2@host", url="rediss://u:hunter2@h/0")
    logging.getLogger("y").error("redis+sentinel://u:hunt@er2@h1:26379,h2:26379/mymaster")
    text = target.read_text()
    assert "hunter2" not in text
    assert "er2" not in text
    assert "rediss://u:***@h/0" in text


def test_passwords_within_lists_and_mappings_are_masked(target: Path) -> None:
    """Only fields that were text themselves were looked at."""
    circle: list[Any] = ["redis://u:hunter2@h"]
    circle.append(circle)
    log.get_logger("x").info("x", changes=["redis://u:hunter2@h"], of={"a": ("unix:///s?password=hunter2",)})
    log.get_logger("x").info("x", circle=circle)
    first, second = lines(target)
    assert (first["changes"], first["of"]) == (["redis://u:***@h"], {"a": ["unix:///s?password=***"]})
    assert "redis://u:***@h" in second["circle"]


class BrokenRepr:
    def __repr__(self) -> str:
        raise RuntimeError("no repr")


def test_values_that_json_cannot_hold_are_logged_all_the_same(target: Path) -> None:
    circle: list[Any] = []
    circle.append(circle)
    logger = log.get_logger("x")
    logger.info("one", big=2**80, surrogate="\ud800", small=3)
    logger.info("two", broken=BrokenRepr(), circle=circle, set={1}, bytes=b"\xff")
    one, two = lines(target)
    assert one["big"] == str(2**80)
    assert one["small"] == 3
    assert "RuntimeError" in two["broken"]


def test_a_group_too_deep_for_a_traceback_is_logged(target: Path) -> None:
    exc: BaseException = ValueError("inner")
    for _ in range(5000):
        exc = BaseExceptionGroup("g", [exc])
    log.get_logger("x").error("failed", exc_info=exc)
    (line,) = lines(target)
    assert line["event"] == "failed"
    assert line["exception"]
