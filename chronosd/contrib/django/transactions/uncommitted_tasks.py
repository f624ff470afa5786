"""The tasks that wait for a commit, so that a transaction can see and cancel its own tasks."""

import logging
import threading
from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Final
from weakref import WeakSet, WeakValueDictionary, ref

from django.db import connections

from chronosd.broker.tasks.workflow import is_recorded
from chronosd.client.draft import Draft
from chronosd.contrib.django.transactions.commit_callbacks import (
    Overtaken,
    hook,
    is_broken,
    on_commit_first,
    position_of,
)
from chronosd.contrib.django.transactions.outbox_rows import delete_rows
from chronosd.errors import InvalidTask

_log = logging.getLogger("chronosd.client")

_MAX_POLLS: Final = 10
_MAX_POLLING_S: Final = 3.0
"""A transaction that asks for its own task's status this often and this long is waiting for the task."""

_logged_kinds: set[str] = set()


class UncommittedTask:
    """A task or workflow that waits for the commits of some databases, whose callbacks keep it alive.

    Args:
        send: called after the last commit, unless the task was cancelled.
        seq: the task's row in the outbox of its only database, or else 0.
        is_joined: whether a plain ``enqueue`` has joined the transaction, so a rollback may be a surprise.
    """

    def __init__(
        self,
        draft: Draft,
        aliases: list[str],
        send: Callable[[], None],
        *,
        seq: int = 0,
        is_joined: bool = True,
    ) -> None:
        self.draft, self._waiting, self._seq, self._is_joined = draft, list(aliases), seq, is_joined
        self._send: Callable[[], None] | None = send
        self._overtaken: dict[str, Overtaken] = {}
        self._polls, self._polled_at = 0, 0.0
        self._withdrawal: ref[Callable[[], None]] | None = None
        """The commit callback that cancels the task. A rollback drops it, which ends this reference."""
        self._id = draft.workflow_id or draft.new.id
        keys = filter(None, (self._id, (draft.queue.name, self._id), lock_of(draft)))
        self._peers = [_own.tasks.setdefault(key, WeakSet()) for key in keys]
        for peers in self._peers:
            peers.add(self)
        _of_all_threads[self._id] = self

    def register_first(self, *later: Callable[[], None]) -> None:
        """Registers the task's callbacks, and then those in ``later``, ahead of the application's."""
        for alias in self._waiting:
            previous, _own.last[alias] = _own.last.get(alias), self
            known = previous._overtaken.get(alias) if previous else None
            callbacks: list[Callable[[], None]] = [partial(self.committed, alias), *later]
            for callback in callbacks:
                known = on_commit_first(callback, alias, known)
            if known:
                self._overtaken[alias] = known

    def committed(self, alias: str) -> None:
        """The commit callback of one of the task's databases."""
        if alias in self._waiting:  # a test may run its captured callbacks again
            self._waiting.remove(alias)
        if self._send and not self._waiting:
            self._send()

    def is_waiting(self) -> bool:
        """Whether the task is neither sent, cancelled nor rolled back. Call it in the task's thread."""
        if not self._waiting or (self._withdrawal and self._withdrawal()):
            return False
        return self._send is not None and all(
            position_of(self.committed, alias) is not None for alias in self._waiting
        )

    def withdraw(self) -> None:
        """Cancels the task as part of the transaction, so that a rollback to a savepoint restores it."""
        alias = self._waiting[0]
        connection = connections[alias]
        if self._seq and not is_broken(connection):
            delete_rows(alias, {self._seq: self._id})
        callback = partial(self._withdrawn)
        connection.run_on_commit.insert(position_of(self.committed, alias), hook(alias, callback))
        self._withdrawal = ref(callback)

    def _withdrawn(self) -> None:
        self._send = None

    def note_poll(self) -> None:
        """Raises InvalidTask if the transaction polls the task, because its loop would never end."""
        self._polls, self._polled_at = self._polls + 1, self._polled_at or monotonic()
        if self._polls >= _MAX_POLLS and monotonic() - self._polled_at > _MAX_POLLING_S:
            raise self.too_early()

    def too_early(self) -> InvalidTask:
        """Returns the error for a call that needs the task in Redis.

        It is no TaskNotFound, which programs take for a task that has finished.
        """
        return InvalidTask(
            f"task {self._id!r} is enqueued only when the open transaction commits; make this call"
            " after the atomic block, or enqueue the task with using(transaction=False)"
        )

    def __del__(self) -> None:
        """Logs a rollback, once per kind. Django has no callback for it."""
        if self._is_joined and self._waiting and self.draft.kind not in _logged_kinds:
            _logged_kinds.add(self.draft.kind)
            _log.warning(
                "a task of kind %s was not sent, because its transaction was rolled back; to send it"
                " regardless, write using(transaction=False)",
                self.draft.kind,
            )


class _OwnTasks(threading.local):
    def __init__(self) -> None:
        self.tasks: WeakValueDictionary[object, WeakSet[UncommittedTask]] = WeakValueDictionary()
        """The tasks by the keys of `find`, including cancelled ones, which a rollback may restore."""
        self.last: WeakValueDictionary[str, UncommittedTask] = WeakValueDictionary()
        """The task that has registered last with each database, keyed by its alias."""


_own = _OwnTasks()
_of_all_threads: WeakValueDictionary[str, UncommittedTask] = WeakValueDictionary()


def find(key: object) -> UncommittedTask | None:
    """Finds a task of this thread's transactions by its id, its (queue, id), or its `lock_of`."""
    return next((task for task in _own.tasks.get(key, ()) if task.is_waiting()), None)


def own_task(task_id: str, queue: str | None) -> UncommittedTask | None:
    """Returns the task with this id, or its workflow, if it waits for this thread's transaction to commit."""
    if is_recorded(task_id) and (found := find(root_of(task_id))) and found.draft.workflow_id:
        return found
    return find((queue, task_id) if queue else task_id)


def root_of(any_id: str) -> str:
    """Returns the id of the workflow to which an id belongs; any other id is returned as it is."""
    return any_id.partition(":")[0] if is_recorded(any_id) else any_id


def is_of_any_thread(task_id: str) -> bool:
    """Whether a task, or its workflow, may wait for a commit in this process."""
    return task_id in _of_all_threads or root_of(task_id) in _of_all_threads


def of_another_thread(task_id: str) -> Draft | None:
    """Returns the draft of a task that waits for a commit in another thread of this process."""
    task = _of_all_threads.get(task_id) or _of_all_threads.get(task_id := root_of(task_id))
    is_other = task is not None and task not in _own.tasks.get(task_id, ())
    return task.draft if task and is_other and task.draft.reply is None else None


def lock_of(draft: Draft) -> str:
    """Returns a name for a task's unique lock that equal calls share; empty if it is not unique."""
    return draft.new.lock and draft.queue.unique(draft.kind, draft.fingerprint)
