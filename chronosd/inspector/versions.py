"""Versions of tasks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from chronosd.broker.commands import Command, Operation, number, redis_command, send_each
from chronosd.broker.keys import Field, QueueKeys
from chronosd.errors import BrokerError, BrokerUnavailable
from chronosd.task import State


def read_versions(queue: QueueKeys, ids: Sequence[str]) -> Operation[list[str]]:
    """Reads a version string for each task: see `Inspector.task_versions`. Raises BrokerUnavailable."""
    commands: list[Command[Any]] = [
        redis_command("HMGET", queue.task(task_id), Field.STATE, Field.ENQUEUED_AT) for task_id in ids
    ]
    versions = []
    for reply in (yield from send_each(commands)):
        if isinstance(reply, BrokerUnavailable):
            raise reply
        state, enqueued_at = (None, None) if isinstance(reply, BrokerError) else reply
        versions.append(f"{number(enqueued_at)}-{number(state) == State.COMPLETED:d}" if state else "")
    return versions
