"""Tells an operator what a cancellation by force does to the other tasks of the workers that it kills."""

from collections.abc import Collection, Iterator, Sequence

from chronosd.broker.admin.kinds import published_kinds
from chronosd.broker.admin.partial_reads import if_reachable
from chronosd.broker.commands import BATCH, Command, redis_command, send, send_all
from chronosd.broker.keys import Field
from chronosd.inspector.inspector import Inspector, ListedTask
from chronosd.task import State
from chronosd.wording import counted, first_names, shortened


def force_warning(inspector: Inspector, cancelled: Collection[tuple[str, str]]) -> tuple[str, bool]:
    """Names the tasks that share a worker with the ``cancelled`` ones, which are given as (queue, id).

    Returns the warning, which is empty if there is no such task, and whether any of them would fail. Raises
    BrokerError.
    """
    active = list(_active_tasks(inspector))
    workers = {task.consumer for task in active if (task.queue, task.id) in cancelled}
    others = [task for task in active if task.consumer in workers and (task.queue, task.id) not in cancelled]
    failing = _failing(inspector, others)
    fates = {
        "fail with WorkerLostError": failing,
        "start again": [task for task in others if task not in failing],
    }
    sentences = [
        f"{counted(len(tasks), 'other task')} would {fate}: {_names(tasks)}."
        for fate, tasks in fates.items()
        if tasks
    ]
    return " ".join(sentences), bool(failing)


def _active_tasks(inspector: Inspector) -> Iterator[ListedTask]:
    for stats in inspector.stats_of(inspector.queue_names()):
        after = "" if stats.active else None
        while after is not None:
            page = inspector.list_tasks(stats.queue, State.ACTIVE, after, BATCH, brief=True)
            yield from page.tasks
            after = page.next or None


def _failing(inspector: Inspector, tasks: Sequence[ListedTask]) -> list[ListedTask]:
    """Returns Celery's tasks that have started, except those that are known to have ``acks_late``."""
    core, namespace = inspector.core, inspector.core.namespace
    kinds = core.drive(if_reachable(namespace, send(published_kinds(namespace)))) or {}
    repeated = {name for name, kind in kinds.items() if kind.acks_late}
    once = [task for task in tasks if task.is_adapted and task.kind not in repeated]
    reads: list[Command[bytes | None]] = [
        redis_command("HGET", namespace.queue(task.queue).task(task.id), Field.STARTED_BY) for task in once
    ]
    marks = core.drive(send_all(reads))
    return [task for task, mark in zip(once, marks, strict=True) if mark == task.entry.encode()]


def _names(tasks: Sequence[ListedTask]) -> str:
    return first_names([f"{shortened(task.id, 60)} ({shortened(task.kind, 60)})" for task in tasks], 20)
