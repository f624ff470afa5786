"""Reports a task that was cancelled or deleted as revoked: see :mod:`chronosd.broker.tasks.notices`."""

from __future__ import annotations

from typing import Any

from celery import Celery
from celery.utils.imports import symbol_by_name
from kombu.exceptions import KombuError

from chronosd.contrib.celery.attempt import WorkerContext
from chronosd.contrib.celery.messages import message_of
from chronosd.handlers.outcome import Reported
from chronosd.task import Task
from chronosd.worker.execution.run import AdaptedRun
from chronosd.worker.steps import run_of

_ANY_TASK = "celery.accumulate"
"""Stands in for a task that the application does not have."""


def run(worker: WorkerContext, app: Celery, task: Task[Any]) -> Reported:
    """The handler of notices. While the result backend fails, it is retried like a native task."""
    run_of(task).adapted = AdaptedRun(is_only=False)
    message = message_of(task.args, worker.accept, is_redelivered=False)
    celery_task = app.tasks.get(message.headers["task"]) or app.tasks[_ANY_TASK]
    try:
        request = symbol_by_name(celery_task.Request)(
            message, app=app, task=celery_task, hostname=worker.hostname
        )
    except KombuError:  # its body cannot be decoded, so its chord is not known
        celery_task.backend.mark_as_revoked(message.headers["id"], "revoked")
    else:
        request._announce_revoked("revoked", False, None, False)
    return Reported("cancelled")
