"""Every way to end an attempt, as a function that builds the command."""

from collections.abc import Callable
from typing import Any

import pytest

from chronosd.broker.commands import Command
from chronosd.broker.message import Message, encode
from chronosd.broker.tasks import finish
from chronosd.broker.tasks.consume import Fetched
from chronosd.broker.tasks.finish import Archived, Completed, Kept, Retained, Retried
from chronosd.task import State
from tests.support.queues.bench import Bench

End = Callable[[Bench, Fetched, Message], Command[Any]]


def complete(bench: Bench, run: Fetched, message: Message) -> Command[Any]:
    return finish.complete(bench.queue, [Completed(run.entry, run.task_id, message.unique_key)])


def keep(bench: Bench, run: Fetched, message: Message) -> Command[Any]:
    return finish.complete_kept(bench.queue, [kept(run, message)])


def kept(run: Fetched, message: Message, success: bytes = b"") -> Kept:
    raw = encode(message, State.COMPLETED)
    return run.entry, run.task_id, message.unique_key, raw, message.retention, success


def retain(bench: Bench, run: Fetched, message: Message) -> Command[Any]:
    return finish.retain(bench.queue, [Retained(run.entry, message)])


def retry_later(bench: Bench, run: Fetched, message: Message) -> Command[Any]:
    return finish.retry(bench.queue, [Retried(run.entry, run.task_id, message, 60.5, {"crashes": 1})])


def retry_now(bench: Bench, run: Fetched, message: Message) -> Command[Any]:
    return finish.retry(bench.queue, [Retried(run.entry, run.task_id, message, 0)])


def archive(bench: Bench, run: Fetched, message: Message) -> Command[Any]:
    return finish.archive(bench.queue, [Archived(run.entry, run.task_id, message)])


def release(bench: Bench, run: Fetched, message: Message) -> Command[Any]:
    return finish.requeue(bench.queue, [finish.Requeued(run.entry, run.task_id)])


ENDS = [complete, keep, retain, retry_later, retry_now, archive, release]


every_end = pytest.mark.parametrize("end", ENDS, ids=lambda end: end.__name__)
