"""Keeps the arguments hidden that a caller has replaced with ``argsrepr`` and ``kwargsrepr``.

Celery forgets both in a retry, which may become a dead letter. Celery 5.3 also attaches the real arguments to
its log records, where a formatter for JSON would print them.
"""

from __future__ import annotations

import logging
from typing import Any

from celery import _state, signals
from celery.app import trace


def install() -> None:
    """Makes log records and retries show a task's ``argsrepr`` and ``kwargsrepr``, not its real arguments.

    Each worker calls this.
    """
    signals.before_task_publish.connect(_copy_to_retry)
    trace.logger.addFilter(_replace_in_record)


def _copy_to_retry(headers: dict[str, Any], body: tuple[Any, ...], **_: Any) -> None:
    task = _state.get_current_task()
    if task is None or (headers["id"], headers["task"]) != (task.request.id, task.name):
        return
    args, kwargs, _embedded = body
    context = task.request
    if context.get("argsrepr") and list(args) == list(context.args):
        headers["argsrepr"] = context.argsrepr
    if context.get("kwargsrepr") and kwargs == context.kwargs:
        headers["kwargsrepr"] = context.kwargsrepr


def _replace_in_record(record: logging.LogRecord) -> bool:
    data, task = getattr(record, "data", None), _state.get_current_task()
    if isinstance(data, dict) and "args" in data:
        # after an error in the tracer itself, such as in the result backend, no task is current
        context = task.request if task else {}
        data.update(args=context.get("argsrepr") or "(...)", kwargs=context.get("kwargsrepr") or "{...}")
    return True
