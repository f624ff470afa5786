"""Which text the hooks in ``logging`` collect, and for which attempt."""

import json
import logging
from contextlib import contextmanager
from logging.handlers import MemoryHandler
from types import SimpleNamespace

import loguru
import pytest
import structlog

from chronosd.broker.tasks.task_log import read_log
from chronosd.log.bridge import line_hooks
from chronosd.task import running_task
from chronosd.worker.execution.attempt_log import stored_log, watch_logging


@pytest.fixture
def file(tmp_path):
    watch_logging()
    handler = logging.FileHandler(tmp_path / "shop.log", encoding="ascii")
    yield handler
    handler.close()


def logger_with(handler):
    logger = logging.Logger("shop")  # apart from pytest's handlers
    logger.addHandler(handler)
    return logger


@contextmanager
def attempt(task_id="a"):
    """Yields a list, which has the stored texts afterwards."""
    run, texts = SimpleNamespace(attempt=1, log_lines=None, log_count=0), []
    token = running_task.set(SimpleNamespace(id=task_id, attempt=1, _log_owner=run))
    try:
        yield texts
    finally:
        running_task.reset(token)
    if stored := stored_log(run):
        texts += [line.text for line in read_log(stored).lines]


def test_a_formatter_finds_the_caller_inside_and_outside_tasks(file, tmp_path):
    formatter, processors = structlog.stdlib.ProcessorFormatter, structlog.processors
    callsite = processors.CallsiteParameterAdder([processors.CallsiteParameter.MODULE])
    file.setFormatter(formatter(processors=[callsite, lambda _, __, event: event["module"]]))
    logger = structlog.wrap_logger(logger_with(file), [formatter.wrap_for_formatter])
    logger.error("outside")
    with attempt():
        logger.error("inside")
    assert (tmp_path / "shop.log").read_text().split() == ["test_attempt_log"] * 2


def test_a_flush_does_not_collect_the_lines_of_others(file):
    logger = logger_with(MemoryHandler(100, target=file))
    logger.info("no task")
    with attempt("a") as texts:
        logger.info("own")
        with attempt("b"):
            logger.info("another task")
        logger.error("flushes")
    assert texts == ["own", "flushes"]


def test_a_line_that_cannot_be_written_is_not_collected(file, monkeypatch):
    monkeypatch.setattr(logging, "raiseExceptions", False)
    with attempt() as texts:
        logger_with(file).error("café")
        logger_with(file).error("cafe")
    assert texts == ["cafe"]


def test_a_stream_whose_write_was_replaced_may_redact(file):
    write = file.stream.write
    file.stream.write = lambda text: write(text.replace("4242", "****"))
    with attempt() as texts:
        logger_with(file).error("card 4242")
    assert texts == []


def test_an_object_as_the_event_has_the_text_of_the_daemon_s_log(file):
    card = type("Card", (), {"__str__": lambda _: "4242", "__repr__": lambda _: "Card(****)"})()
    with attempt() as texts:
        for hook in line_hooks:
            hook("info", {"event": card}, None)
    assert texts == ["Card(****)"]


def test_frames_are_removed_from_json_and_from_the_lines_of_loguru(file):
    as_json = logging.Formatter()
    as_json.format = lambda record: json.dumps([record.msg, as_json.formatException(record.exc_info)])
    sink = loguru.logger.add(file, format="{message}")
    with attempt() as texts:
        try:
            json.loads("")
        except ValueError as error:
            error.__context__ = None
            loguru.logger.exception("failed")
            file.setFormatter(as_json)
            logger_with(file).exception("failed")
        finally:
            loguru.logger.remove(sink)
    last = "json.decoder.JSONDecodeError: Expecting value: line 1 column 1 (char 0)"
    assert texts[0].split() == ["failed", *last.split()]
    assert json.loads(texts[1]) == ["failed", last]
