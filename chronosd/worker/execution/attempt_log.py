"""Collects the last lines that each attempt logs, to be stored with its task if it does not succeed.

A line belongs to the task in whose context it is logged. The hooks are in the classes of ``logging`` and
structlog, not among their handlers and processors. An added handler would miss loggers that do not propagate,
be removed by ``dictConfig``, and disable ``basicConfig`` and ``lastResort``. The hooks are never removed,
because another library may have wrapped them since. Outside a task they do nothing.

A line becomes text at once, since its arguments may change. It is masked only when it is stored.
"""

from __future__ import annotations

import logging
import sys
import time
from collections import deque
from collections.abc import Mapping
from functools import cache
from typing import Any

from chronosd import log
from chronosd.broker.tasks.task_log import MAX_LINE, MAX_LINES, LogLine, encode_log
from chronosd.config.passwords import mask
from chronosd.handlers.frames import clean
from chronosd.handlers.outcome import describe
from chronosd.task import running_task
from chronosd.wording import shortened
from chronosd.worker.execution.run import Run

_HELD = 2 * MAX_LINE  # a longer text is masked before it is cut, which could hide a password's URL
_MAX_NAME = 100
_PLAIN_RECORD = len(vars(logging.makeLogRecord({}))) + 1  # with `message`
_MAKE_RECORDS = (logging.Logger, logging.LoggerAdapter)
_SCALARS = (str, int, float, bool)
_NOT_FIELDS = {"event", "level", "logger", "timestamp", "exc_info", "exception", "stack"}
"""Keys of structlog's events that a line has already, or that hold a whole traceback."""


def stored_log(run: Run) -> bytes:
    """The run's lines as the value of the hash field; empty if it has logged nothing."""
    if run.log_lines is None:
        return b""
    try:
        lines = [
            LogLine(at, _shown(level, 20).lower(), _shown(name, _MAX_NAME), _shown(text, MAX_LINE))
            for at, level, name, text in run.log_lines.copy()  # a thread may still be logging
        ]
        return encode_log(run.attempt, lines, run.log_count)
    except Exception:  # the application may put anything into a record, and the outcome must still be written
        return b""


def _shown(text: str, most: int) -> str:
    return shortened(clean(text), most)


def _add(run: Run, at: float, level: str, name: str, text: str) -> None:
    if len(text) > _HELD:
        text = mask(text)[:_HELD]
    if run.log_lines is None:
        run.log_lines = deque(maxlen=MAX_LINES)
    run.log_lines.append((at, level, name, text))
    run.log_count += 1


def _with_exception(text: str, exc_info: Any) -> str:
    error = exc_info[1] if isinstance(exc_info, tuple) else exc_info
    if not isinstance(error, BaseException):
        error = sys.exception()
    return text if error is None else f"{text}\n{describe(error)}"


def _object_text(value: Any) -> str:
    """With ``__structlog__``, a class chooses what structlog's JSON shows instead of its ``repr``."""
    return log.safe_repr(value.__structlog__() if hasattr(type(value), "__structlog__") else value)


def _event_text(event: Mapping[str, Any]) -> str:
    text = str(event.get("event", ""))
    for name, value in event.items():
        if name not in _NOT_FIELDS:
            text += f" {name}={value!r}" if type(value) in _SCALARS else f" {name}={_object_text(value)}"
    if event.get("exc_info"):
        return _with_exception(text, event["exc_info"])
    if isinstance(formatted := event.get("exception"), str):  # by the processor `format_exc_info`
        return "\n".join([text, *formatted.splitlines()[-1:]])
    return text


# -- logging ------------------------------------------------------------------------------------------


@cache
def watch_logging() -> None:
    """Collects records after their handlers, so that the changes of redacting filters apply."""
    call_handlers = logging.Logger.callHandlers

    def collecting(logger: logging.Logger, record: logging.LogRecord) -> None:
        call_handlers(logger, record)
        task = running_task.get()
        if task is not None and task._log_owner is not None:
            try:
                _add_record(task._log_owner, logger, record)
            except Exception:  # no task should fail for a wrong log call
                pass

    # Handlers find a record's caller by skipping the frames of this file, as loguru's InterceptHandler does.
    collecting.__code__ = collecting.__code__.replace(co_filename=logging.Logger.handle.__code__.co_filename)
    logging.Logger.callHandlers = collecting  # type: ignore[method-assign,assignment]
    log.structlog_hooks.append(watch_structlog)


def _add_record(run: Run, logger: logging.Logger, record: logging.LogRecord) -> None:
    if record.name.startswith("chronosd.") or _is_silenced(logger, record.levelno):
        return
    fields = record.__dict__
    if isinstance(record.msg, dict) and "event" in record.msg:  # from structlog's `wrap_for_formatter`
        text = _event_text(record.msg)
    else:
        formatted = fields.get("message")  # by a handler; a JSON formatter may leave a dict there
        text = formatted if isinstance(formatted, str) else log.message_of(record)
        if len(fields) > _PLAIN_RECORD or "message" not in fields:
            text += _extra_text(fields)
    if record.exc_info:
        text = _with_exception(text, record.exc_info)
    at = record.created if isinstance(record.created, float) else time.time()
    _add(run, at, str(record.levelname), record.name, text)


def _is_silenced(logger: logging.Logger | None, level: int) -> bool:
    """Whether the application has configured that no handler emits such a record.

    Either all handlers have a higher level, or the logger does not propagate and has only a NullHandler.
    """
    has_handlers = False
    while logger is not None:
        for handler in logger.handlers:
            if type(handler) is not logging.NullHandler:
                if level >= handler.level:
                    return False
                has_handlers = True
        if not logger.propagate:
            return has_handlers or bool(logger.handlers)
        logger = logger.parent
    return has_handlers


def _extra_text(fields: Mapping[str, Any]) -> str:
    """Only scalars: the application's handlers may never call an object's ``repr``, which can run a query."""
    return "".join(
        f" {name}={value!r}"
        for name, value in fields.items()
        if name not in log.RECORD_FIELDS and type(value) in _SCALARS
    )


# -- structlog ----------------------------------------------------------------------------------------


def watch_structlog() -> None:
    """Collects structlog's events if it has been imported. May be called often."""
    base = getattr(sys.modules.get("structlog"), "BoundLoggerBase", None)
    method = vars(base).get("_process_event") if base else None
    if base and method and not isinstance(method, _ProcessEvent):
        base._process_event = _ProcessEvent(method)


class _ProcessEvent:
    """Makes structlog's ``_process_event`` pass a task's events to `_add_event` just before the renderer.

    Processors that redact or drop have run by then. It is a descriptor because a wrapper would be on the
    stack, where ``CallsiteParameterAdder`` would take it for the caller.
    """

    def __init__(self, method: Any) -> None:
        self._method = method

    def __get__(self, bound: Any, owner: type | None = None) -> Any:
        task = running_task.get()
        is_collected = bound is not None and task is not None and task._log_owner is not None
        if is_collected and not isinstance(bound._logger, _MAKE_RECORDS):
            attributes, processors = bound.__dict__.copy(), [*bound._processors]
            processors.insert(-1, _add_event)
            attributes["_processors"] = processors
            bound = object.__new__(type(bound))  # a copy: other threads may share the logger
            bound.__dict__ = attributes
        return self._method.__get__(bound, owner)


def _add_event(_logger: Any, level: str, event: Any) -> Any:
    task = running_task.get()
    if task is not None and task._log_owner is not None:
        try:
            is_rendered = isinstance(event, (str, bytes))
            text = str(event) if is_rendered else _event_text(event)
            name = "" if is_rendered else str(event.get("logger", ""))
            _add(task._log_owner, time.time(), "error" if level == "exception" else level, name, text)
        except Exception:  # no task should fail for a wrong log call
            pass
    return event
