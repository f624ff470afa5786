"""Where an application sends its tasks, and how often they may start, as far as its settings tell."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

import celery
from celery import Celery
from celery.utils.time import rate


class RateLimit(NamedTuple):
    """A task's ``rate_limit``, in the terms of ``per_kind``."""

    kind: str
    rate: str
    queues: list[str]
    """The served queues that the task may be sent to."""


def is_built_in(task: celery.Task) -> bool:
    """Whether it is one of Celery's own, such as ``celery.chord_unlock``."""
    return bool(task.__module__.startswith("celery."))


def route_of(app: Celery, task: celery.Task) -> dict[str, Any]:
    """The options of a plain call, whose queue this adds to ``app.amqp.queues``; empty if unknown."""
    options = {"queue": task.queue} if getattr(task, "queue", None) else {}
    try:
        return dict(app.amqp.router.route(options, task.name, (), {}, task))
    except Exception:  # a router may need the arguments
        return {}


def queue_of(app: Celery, task: celery.Task) -> str | None:
    """The queue of a plain call; None if that cannot be told."""
    queue = route_of(app, task).get("queue")
    return None if queue is None else str(queue.name)


def rate_limits(app: Celery, served: Collection[str]) -> Iterator[RateLimit]:
    """The limits that ``celery worker`` would apply in these queues."""
    if app.conf.worker_disable_rate_limits:
        return
    for task in app.tasks.values():
        if is_built_in(task) or not _is_limit(task.rate_limit):
            continue
        routed = queue_of(app, task)
        if queues := [name for name in served if routed in (None, name)]:
            count, _, unit = str(task.rate_limit).partition("/")
            yield RateLimit(task.name, f"{count}/{unit or 's'}", queues)


def _is_limit(rate_limit: object) -> bool:
    try:
        return bool(rate(rate_limit))  # "0/m" is no limit
    except (KeyError, ValueError):  # such as "5/d", which only chronosd understands
        return True
