"""Tells an operator what a cancellation by force does to the other tasks of the workers that it kills."""

from collections.abc import Collection, Sequence

from chronosd.broker.admin.kinds import published_kinds
from chronosd.broker.admin.partial_reads import if_reachable
from chronosd.broker.commands import BATCH, Command, redis_command, send, send_all
from chronosd.broker.keys import Field
from chronosd.errors import BrokerError
from chronosd.inspector.inspector import Inspector, ListedTask
from chronosd.task import State
from chronosd.wording import counted, first_names, shortened

_UNKNOWN = "Some queues could not be read, so the worker may have further tasks."


def force_warning(inspector: Inspector, cancelled: Collection[tuple[str, str]]) -> tuple[str, bool]:
    """Names the tasks that share a worker with the ``cancelled`` ones, which are given as (queue, id).

    Returns the warning, which is empty if there is no such task, and whether any of them would fail. An error
    of Redis becomes part of the warning, so that it cannot prevent an urgent cancellation.
    """
    try:
        active, is_complete = _active_tasks(inspector)
        workers = {task.consumer for task in active if (task.queue, task.id) in cancelled}
        beside = [task for task in active if task.consumer in workers]
        failing, repeated = _fates(
            inspector, [task for task in beside if (task.queue, task.id) not in cancelled]
        )
    except BrokerError:
        return _UNKNOWN, False
    sentences = [
        f"{counted(len(tasks), 'other task')} would {fate}: {_names(tasks)}."
        for fate, tasks in (("fail with WorkerLostError", failing), ("start again", repeated))
        if tasks
    ]
    return " ".join(sentences if is_complete else [*sentences, _UNKNOWN]), bool(failing)


def _active_tasks(inspector: Inspector) -> tuple[list[ListedTask], bool]:
    """Returns the active tasks, and whether every queue has answered."""
    names, tasks = inspector.queue_names(), list[ListedTask]()
    answered = inspector.stats_of(names)
    for stats in answered:
        after = "" if stats.active else None
        while after is not None:
            page = inspector.list_tasks(stats.queue, State.ACTIVE, after, BATCH, brief=True)
            tasks += page.tasks
            after = page.next or None
    return tasks, len(answered) == len(names)


def _fates(inspector: Inspector, tasks: Sequence[ListedTask]) -> tuple[list[ListedTask], list[ListedTask]]:
    """Returns the tasks that would fail, and those that would start again. Omits cancelled tasks."""
    core, namespace = inspector.core, inspector.core.namespace
    kinds = core.drive(if_reachable(namespace, send(published_kinds(namespace)))) or {}
    repeated_kinds = {name for name, kind in kinds.items() if kind.is_repeated}
    reads: list[Command[list[bytes | None]]] = [
        redis_command("HMGET", namespace.queue(task.queue).task(task.id), Field.STARTED_BY, Field.CANCEL)
        for task in tasks
    ]
    failing, repeated = list[ListedTask](), list[ListedTask]()
    for task, (started, cancelled) in zip(tasks, core.drive(send_all(reads)), strict=True):
        if cancelled != (entry := task.entry.encode()):
            would_fail = task.is_adapted and started == entry and task.kind not in repeated_kinds
            (failing if would_fail else repeated).append(task)
    return failing, repeated


def _names(tasks: Sequence[ListedTask]) -> str:
    return first_names([f"{shortened(task.id, 60)} ({shortened(task.kind, 60)})" for task in tasks], 20)
