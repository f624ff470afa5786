"""Tells Celery of a task that has not ended in its tracer, as the main process of ``celery worker`` would.

After a worker's death, the task's next attempt does that instead of running it.
"""

from __future__ import annotations

from typing import Any

from billiard.einfo import ExceptionInfo
from celery import states
from celery.backends.base import DisabledBackend
from celery.backends.redis import RedisBackend
from celery.canvas import Signature, maybe_signature
from celery.exceptions import WorkerLostError
from celery.worker.request import Request

from chronosd.client.client import Client
from chronosd.contrib.celery.messages import task_ids
from chronosd.errors import RetryIn

_BACKEND_PAUSE_S = 10.0


def report(request: Request, error: BaseException) -> BaseException | None:
    """Tells the result backend, errbacks and signals. Returns the error, unless Celery retries the task."""
    events: list[str] = []
    request.send_event = lambda name, **_: events.append(name)
    try:
        raise error
    except BaseException:
        request.on_failure(ExceptionInfo())
    return None if "task-retried" in events else error


def report_loss(request: Request, client: Client) -> BaseException | None:
    """Reports that an earlier attempt was interrupted. Returns as `report` does; None if it had succeeded."""
    try:
        stored = _stored_result(request)
    except Exception as error:  # each backend has its own
        raise RetryIn(_BACKEND_PAUSE_S, f"cannot report the loss of its worker: {error!r}") from error
    if stored.get("status") == states.SUCCESS:
        _complete_chord(request, stored["result"], client)
        return None
    lost = WorkerLostError("Worker exited prematurely: the task was interrupted, and is not run again.")
    reported = report(request, lost)
    if reported and request.task.acks_late and request.task.reject_on_worker_lost:
        # Celery has stored nothing, because it would repeat the task for ever
        request.task.backend.mark_as_failure(
            request.id, lost, request=request._context, store_result=request.store_errors
        )
    return reported


def _stored_result(request: Request) -> dict[str, Any]:
    backend = request.task.backend
    return (
        {} if isinstance(backend, DisabledBackend) else dict(backend.get_task_meta(request.id, cache=False))
    )


def _complete_chord(request: Request, result: Any, client: Client) -> None:
    """The worker may have died between storing a member's result and counting it.

    Counting it again is safe only if the backend keeps members in a set, and the callback is not sent yet.
    """
    backend = request.task.backend
    if not (request.chord and isinstance(backend, RedisBackend) and backend._chord_zset):
        return
    if _is_unsent(maybe_signature(request.chord, app=request.app), client):
        backend.on_chord_part_return(request._context, states.SUCCESS, result)


def _is_unsent(callback: Signature, client: Client) -> bool:
    """False if that cannot be told, as for a chain, or a task without a result."""
    task = callback.app.tasks.get(callback.task)
    if callback.subtask_type or task is None or callback.options.get("ignore_result", task.ignore_result):
        return False
    is_queued = any(client.status(task_id).state is not None for task_id in task_ids(callback.id))
    return not is_queued and task.backend.get_state(callback.id) == states.PENDING
