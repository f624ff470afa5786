"""Which text a `TaskLogHandler` collects, and for which attempt."""

import json
import logging
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace

import loguru
import pytest

from chronosd import TaskLogHandler, testing
from chronosd.broker.tasks.task_log import read_log
from chronosd.task import running_task
from chronosd.worker.execution.attempt_log import add_line, stored_log


@pytest.fixture
def handler():
    return TaskLogHandler()


def logger_with(handler):
    logger = logging.Logger("shop")  # apart from pytest's handlers
    logger.addHandler(handler)
    return logger


@contextmanager
def attempt():
    """Yields a list, which has the stored texts afterwards."""
    run, texts = SimpleNamespace(attempt=1, log_lines=None, log_count=0), []
    token = running_task.set(SimpleNamespace(_store_line=partial(add_line, run)))
    try:
        yield texts
    finally:
        running_task.reset(token)
    if stored := stored_log(run):
        texts += [line.text for line in read_log(stored).lines]


def test_a_line_belongs_to_the_attempt_that_logs_it(handler):
    logger = logger_with(handler)
    logger.info("no task")
    with attempt() as texts:
        logger.info("own")
        with attempt() as others:
            logger.info("another task")
    assert (texts, others) == (["own"], ["another task"])


def test_nothing_is_formatted_outside_a_worker(handler):
    formatted = []
    handler.format = formatted.append
    logger_with(handler).error("no task")
    outcome = testing.run(lambda task: logger_with(handler).error("in a test"))
    assert (type(outcome), formatted) == (testing.Succeeded, [])


def test_debug_lines_need_a_lower_level(handler):
    with attempt() as texts:
        handler.handle(logging.makeLogRecord({"name": "shop", "msg": "key", "levelno": logging.DEBUG}))
        logger_with(TaskLogHandler("DEBUG")).debug("detail")
    assert texts == ["detail"]


def test_an_object_as_the_event_has_the_text_of_the_daemon_s_log():
    card = type("Card", (), {"__str__": lambda _: "4242", "__repr__": lambda _: "Card(****)"})()
    with attempt() as texts:
        running_task.get()._store_line("info", {"event": card}, None)
    assert texts == ["Card(****)"]


@pytest.mark.parametrize("diagnose", [True, False])
def test_frames_are_removed_from_json_and_from_the_lines_of_loguru(handler, diagnose):
    as_json = logging.Formatter()
    as_json.format = lambda record: json.dumps([record.msg, as_json.formatException(record.exc_info)])
    sink = loguru.logger.add(handler, format="{message}", diagnose=diagnose)
    with attempt() as texts:
        try:
            json.loads("")
        except ValueError as error:
            error.__context__ = None
            loguru.logger.exception("failed")
            handler.setFormatter(as_json)
            logger_with(handler).exception("failed")
        finally:
            loguru.logger.remove(sink)
    last = "json.decoder.JSONDecodeError: Expecting value: line 1 column 1 (char 0)"
    assert texts[0].split() == ["failed", *last.split()]
    assert json.loads(texts[1]) == ["failed", last]
