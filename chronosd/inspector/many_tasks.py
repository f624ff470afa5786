"""The methods of `Inspector` that count, run or delete many tasks at once."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from math import inf
from typing import Any, TypedDict, Unpack

from chronosd.broker.admin import actions
from chronosd.broker.admin.action_log import Action
from chronosd.broker.admin.versions import read_versions
from chronosd.broker.tasks.options import Key
from chronosd.client.options import TaskId
from chronosd.inspector import bulk
from chronosd.inspector.bulk import WAITING, Count, Moves, Page, checked_ids, not_active
from chronosd.inspector.reading import Reading
from chronosd.inspector.search import Matching, Snapshot
from chronosd.task import State, state_named


class Filters(TypedDict, total=False):
    """The filters that all bulk actions take: see `ManyTasks.run_all`."""

    kind: str | None
    key: Key | None
    error: str | None
    reason: str | None
    text: str | None
    since: float | None
    until: float | None


def _matching(filters: Filters, **others: Any) -> Matching:
    if unknown := filters.keys() - Filters.__optional_keys__:  # an ignored filter would select every task
        raise TypeError(f"unexpected keyword argument {min(unknown)!r}")
    return Matching(**filters, **others)


class ManyTasks(Reading):
    """The bulk actions of an `Inspector`."""

    def run_tasks(self, queue: str, ids: Collection[TaskId]) -> dict[str, str]:
        """Runs up to 200 tasks of a queue in a few round trips, as `run_task` does.

        Tasks with a key keep their order. Returns the result for each task, keyed by id:

        - ``moved``: the task was made pending.
        - ``pending``, ``active``: it was already in that state.
        - ``duplicate``: not run, because another task holds its unique lock.
        - ``cleaned``: not run, because it has cleaned up after a cancellation, and must run from its start.
        - ``absent``: there is no such task.

        Raises ValueError for more than 200 ids.
        """
        chosen = checked_ids(ids)
        found = self._runner.drive(bulk.run_selected(self._namespace.queue(queue), chosen))
        self._log_selected("task run", queue, [task_id for task_id, word in found.items() if word == "moved"])
        return found

    def delete_tasks(self, queue: str, ids: Collection[TaskId]) -> dict[str, str]:
        """Deletes up to 200 tasks of a queue in a few round trips, as `delete_task` does.

        Returns what became of each, by id: ``deleted``; ``active`` if it is running, and so was not deleted;
        ``absent`` if there is no such task.

        Raises ValueError for more than 200 ids.
        """
        chosen, keys = checked_ids(ids), self._namespace.queue(queue)
        found = self._runner.drive(actions.delete_selected(keys, chosen, then=self._then))
        self._log_selected(
            "task rm", queue, [task_id for task_id, word in found.items() if word == "deleted"]
        )
        return found

    def _log_selected(self, action: str, queue: str, ids: Collection[str]) -> None:
        if ids:
            self._log(Action(action, queue, task=next(iter(ids)) if len(ids) == 1 else "", count=len(ids)))

    def task_versions(self, queue: str, ids: Collection[TaskId]) -> list[str]:
        """Returns a version string for each of up to 200 tasks; empty if there is no such task.

        A task's version changes when the task ends or runs again, or a new task takes its id.
        """
        return self._runner.drive(read_versions(self._namespace.queue(queue), checked_ids(ids)))

    def count_in_workflows(self, queue: str, ids: Collection[TaskId]) -> int:
        """Returns how many of up to 200 tasks a chain or a group waits for.

        Deleting such a task breaks its workflow, unless the task is in a group with ``allow_failures``.
        """
        return self._runner.drive(actions.count_in_workflows(self._namespace.queue(queue), checked_ids(ids)))

    def count_tasks(
        self,
        queue: str,
        states: Iterable[State | str] = WAITING,
        *,
        sleeping: bool | None = False,
        most_ids: float = inf,
        within_s: float = inf,
        workflows: bool = False,
        rerun: bool = False,
        **filters: Unpack[Filters],
    ) -> Count:
        """Counts the tasks of a queue that `purge` would delete with the same states and filters.

        Pass the result's ``snapshot`` as ``among`` to limit `purge` or `run_all` to the counted tasks. To
        count for `run_all`, pass ``rerun=True`` and the state that you will run. `run_all` may run fewer
        tasks than were counted, because it by default skips dead letters with a ``decision``.

        Args:
            most_ids: the most task ids to store. Above it, the snapshot has none; see ``Count.is_exact``.
            within_s: the time limit for reading tasks. Filters and the state ``retry`` must read each task.
            workflows: whether to fill in ``Count.in_workflows`` and ``Count.decisions`` even without a
                filter. That takes up to a second per state.
            rerun: also count the children and the tasks with steps, which `run_all` runs but `purge` keeps.

        Raises ValueError for the state ``active``.
        """
        keys, chosen = self._namespace.queue(queue), not_active(states)
        matching = _matching(filters, sleeping=sleeping)
        steps = bulk.count(
            keys, chosen, matching, most_ids=most_ids, within_s=within_s, workflows=workflows, rerun=rerun
        )
        return self._runner.drive(steps)

    def run_all(
        self,
        queue: str,
        *,
        state: State | str = State.ARCHIVED,
        among: Snapshot | None = None,
        limit: int | None = None,
        rate: float | None = None,
        dry_run: bool = False,
        on_page: Callable[[Page], None] = lambda page: None,
        include_decisions: bool = False,
        **filters: Unpack[Filters],
    ) -> Moves:
        """Runs the dead letters of a queue again, oldest first, except those archived after the call began.

        Args:
            state: with ``retry``, run the tasks that wait for a retry now instead, except waiting tasks.
            among: only tasks that `count_tasks` has counted.
            limit: most tasks to run.
            rate: tasks per second; default: no limit.
            dry_run: change nothing, but call ``on_page`` with the tasks that would run.
            on_page: called with each page of up to 200 tasks; with a rate also with empty ones.
            include_decisions: also run the dead letters that have a `ListedTask.decision`, such as
                cancelled and expired tasks. Otherwise ``Moves.left_out`` counts them.
            **filters: only tasks that meet all of these conditions:

                - ``kind``, ``key``: they have this kind or key.
                - ``error``: their error contains this text, ignoring case.
                - ``reason``: they have failed for this reason, by its name: see `read_reasons`.
                - ``text``: it is their id, or their kind, key, arguments or error contain it, ignoring case.
                - ``since``, ``until``: they were archived in this period, in unix time and including both
                  ends. The only state must be ``archived``.

        Raises InvalidTask for an empty filter.
        """
        keys = self._namespace.queue(queue)
        matching = _matching(filters, among=among)
        pages = bulk.run_all(
            self._runner,
            keys,
            matching,
            limit=limit,
            rate=rate,
            dry_run=dry_run,
            state=state_named(state),
            include_decisions=include_decisions,
        )
        action = None if dry_run else Action("task run-all", queue, detail=matching.detail)
        return bulk.finish(pages, Moves(), on_page, action, self._log)

    def purge(
        self,
        queue: str,
        states: Iterable[State | str] = WAITING,
        *,
        sleeping: bool | None = False,
        adapted: bool | None = None,
        revoke: bool = False,
        among: Snapshot | None = None,
        on_page: Callable[[Page], None] = lambda page: None,
        **filters: Unpack[Filters],
    ) -> Moves:
        """Deletes a queue's tasks and their unique locks, except tasks enqueued after the call began.

        Args:
            states: only tasks in these states; default: pending, scheduled and retry.
            sleeping: by default, unfinished tasks that are under way are kept: waiting tasks, their children,
                and tasks with stored steps. None deletes them too, and True deletes only waiting tasks.
            adapted: only Celery's messages (True), or only other tasks (False).
            revoke: tell Celery that its deleted tasks were revoked, as `delete_task` does.
            among: only tasks that `count_tasks` has counted.
            on_page: called with each page of up to 200 tasks.
            **filters: as for `run_all`. ``text`` also matches what a task waits for.

        Raises InvalidTask for an empty filter, and ValueError for the state ``active``.
        """
        keys, chosen = self._namespace.queue(queue), not_active(states)
        matching = _matching(filters, sleeping=sleeping, among=among, adapted=adapted)
        pages = bulk.purge(self._runner, keys, chosen, matching, self._then, revoke=revoke)
        done = Moves(states={state.label: 0 for state in chosen})
        return bulk.finish(
            pages, done, on_page, Action("queue purge", queue, detail=matching.detail), self._log
        )
