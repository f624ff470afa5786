"""Puts tasks into any state, for tests of what operators see."""

from typing import Any

import pytest

from chronosd.broker.tasks import finish
from chronosd.broker.tasks.finish import Archived, Retained, Retried
from chronosd.task import State
from tests.support.queues.bench import Bench

every_state = pytest.mark.parametrize("state", list(State), ids=lambda state: state.label)


def put_in(bench: Bench, state: State, *ids: str, **changes: Any) -> None:
    """Enqueues tasks, and brings them into a state with the broker's normal transitions."""
    bench.group()
    for task_id in ids:
        if state is State.SCHEDULED:
            bench.add(task_id, delay_ms=60_000, **changes)
            continue
        bench.add(task_id, **changes)
        if state is State.PENDING:
            continue
        (run,) = bench.fetch()
        message = bench.message(task_id, retention=60, **changes)
        if state is State.RETRY:
            bench.run(finish.retry(bench.queue, [Retried(run.entry, task_id, message, 60)]))
        elif state is State.ARCHIVED:
            bench.run(finish.archive(bench.queue, [Archived(run.entry, task_id, message)]))
        elif state is State.COMPLETED:
            bench.run(finish.retain(bench.queue, [Retained(run.entry, message)]))
