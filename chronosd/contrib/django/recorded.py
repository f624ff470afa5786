"""Describes a task that a test has recorded as Redis would, so that Django can read its result."""

import time

import orjson

from chronosd.broker.admin.facts import TaskDetails
from chronosd.broker.message import Message
from chronosd.broker.tasks.attempts import TaskAttempt
from chronosd.handlers.outcome import Succeeded
from chronosd.testing.recorded import Recorded, last_error, state_of


def details_of(record: Recorded) -> TaskDetails:
    """Returns the details of a recorded task, with only the latest of its attempts."""
    outcome, error = record.outcome, last_error(record)
    is_success = isinstance(outcome, Succeeded)
    ending = "succeeded" if is_success else "failed"
    attempt = TaskAttempt(record._attempts, time.time(), 0.0, "", ending, error)
    return TaskDetails(
        record.queue,
        record.id,
        state_of(record),
        {},
        Message(record.id, record.kind, record.queue, record.payload),
        result=orjson.loads(outcome.result or b"null") if isinstance(outcome, Succeeded) else None,
        attempts=(attempt,) if is_success or error else (),
        stack=getattr(outcome, "stack", ""),
    )
