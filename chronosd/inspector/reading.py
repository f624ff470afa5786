"""The methods of `Inspector` that show queues, tasks, schedules and daemons."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import suppress
from copy import copy
from dataclasses import replace
from math import inf
from typing import TYPE_CHECKING, Self

from chronosd.broker import server
from chronosd.broker.admin import consumers, inspect
from chronosd.broker.admin.action_log import Action, local_user, read_actions, write_action
from chronosd.broker.admin.consumers import QueueDetails, name_entries, progress_of
from chronosd.broker.admin.daemons import (
    Daemon,
    read_daemons,
)
from chronosd.broker.admin.facts import TaskDetails
from chronosd.broker.admin.history import Finished, HistoryPoint, read_history
from chronosd.broker.admin.inspect import QueueStats, TaskPage
from chronosd.broker.admin.partial_reads import with_omissions
from chronosd.broker.admin.timetable import (
    UPCOMING,
    ScheduleInfo,
    SchedulePage,
    declared_schedules,
    find_stored,
    list_schedules,
    timetable,
)
from chronosd.broker.commands import Operation
from chronosd.broker.connection.sync_runner import SyncRunner
from chronosd.broker.keys import QueueKeys
from chronosd.broker.server import ServerInfo
from chronosd.broker.tasks.options import Key, checked_key
from chronosd.broker.tasks.schedule import Schedule, schedules_of
from chronosd.broker.tasks.steps import Progress
from chronosd.broker.workflows.decisions import read_decisions, with_decisions
from chronosd.client.core import BlockingClient, Core
from chronosd.client.options import TaskId, id_text
from chronosd.errors import BrokerError, TaskNotFound
from chronosd.inspector import hosts
from chronosd.inspector.bulk import checked_id
from chronosd.inspector.doctor.examine import Examination, examine
from chronosd.inspector.doctor.finding import Expected
from chronosd.inspector.doctor.slots import with_hang_advice
from chronosd.inspector.ended import EndedTasks, Wanted, search_ended
from chronosd.inspector.group_status import GroupStatus, group_status
from chronosd.inspector.reasons import Reasons
from chronosd.inspector.search import FoundTasks, Matching, search_tasks
from chronosd.inspector.waiting import KeyList, Waiter, WaitReason, queue_keys, why_waiting
from chronosd.inspector.workflows import why_asleep
from chronosd.task import State, state_named
from chronosd.wording import printable

if TYPE_CHECKING:
    from chronosd.config.schema import Config

_LOG_TIMEOUT_S = 1.0

_logger = logging.getLogger("chronosd.client")


class Reading(BlockingClient):
    """The connection of an `Inspector`, its log of actions, and its listings."""

    def _attach(self, core: Core) -> Self:
        if core.is_recording:
            raise TypeError("an Inspector needs a server; a recording client has its tasks in `enqueued`")
        self._namespace = core.namespace
        self._then = core.settings.after_archiving
        self._history: Finished = {}
        self._user, self._source = "", "python"
        return super()._attach(core)

    @property
    def _runner(self) -> SyncRunner:
        return self.core.dispatcher.runner  # not kept: the pytest fixtures replace the core

    def as_user(self, user: str, source: str) -> Self:
        """Returns a copy of the inspector whose changes are logged in `actions` under this user and source.

        An empty ``user`` means the user of the process.
        """
        other = copy(self)
        other._user, other._source = user, source
        return other

    def with_queues(self, queues: Iterable[str]) -> Self:
        """Returns a copy of the inspector that has a fallback list of queue names.

        On a cluster, the copy uses ``queues`` while the node that lists the queues is down.
        """
        other = copy(self)
        other._namespace = replace(self._namespace, configured=tuple(queues))
        return other

    def _log(self, action: Action) -> None:
        done = replace(action, user=self._user or local_user(), source=self._source)
        with suppress(BrokerError):  # the action itself has succeeded
            self._runner.run(write_action(self._namespace, done), timeout_s=_LOG_TIMEOUT_S)

    def _list[T](self, steps: Operation[T]) -> T:
        """Runs a listing that omits the data of unavailable cluster nodes, and warns of omissions."""
        found, errors = self._runner.drive(with_omissions(steps))
        if self._source not in ("cli", "console"):  # those display `unavailable_nodes` themselves
            for error in sorted(errors):
                _logger.warning("%s; data from that node is omitted", error)
        return found

    def server_info(self) -> ServerInfo:
        """Returns facts about the Redis server, such as its version, uptime and eviction policy."""
        return self._runner.run(server.info())

    def server_time(self) -> float:
        """The server's clock in unix seconds. All times in Redis are by this clock."""
        return self._runner.run(server.time())

    def unavailable_nodes(self) -> tuple[str, ...]:
        """Returns the error of each cluster node that did not answer when it was last asked.

        Listings lack the data of those nodes.
        """
        return tuple(self._runner.unavailable_nodes())

    def queue_names(self) -> tuple[str, ...]:
        """The names of all queues that ever had a task, sorted."""
        return self._list(inspect.queue_names(self._namespace))

    def queue_stats(self, queue: str) -> QueueStats:
        """The number of tasks in each state; all zero if there is no such queue.

        Raises InvalidTask if the name is not valid.
        """
        return self._runner.drive(inspect.queue_stats(self._namespace.queue(queue)))

    def stats_of(self, queues: Iterable[str]) -> tuple[QueueStats, ...]:
        """Returns the `queue_stats` of many queues at once.

        Invalid names are left out, and on a cluster so are the queues whose node does not answer.
        """
        keys = [self._namespace.queue(name) for name in inspect.valid_names(self._namespace, queues)]
        return tuple(self._list(inspect.stats_of(keys)))

    def queue_details(self, queue: str, silent_s: float = consumers.SILENT_S) -> QueueDetails:
        """A queue with its consumer group and consumers.

        Args:
            silent_s: seconds after which a silent consumer is stale; pass the daemons' `recover_min_idle`.

        Raises InvalidTask if the name is not valid.
        """
        return self._runner.drive(consumers.queue_details(self._namespace.queue(queue), silent_s))

    def queue_keys(self, queue: str, limit: int = 50, *, key: Key | None = None) -> KeyList:
        """The keys of a queue with their pending and active tasks, those with the most pending tasks first.

        If the queue has hundreds of keys, it reads a sample, which includes every key that has at least 1 %
        of the backlog.

        Args:
            limit: the most keys to list, up to 500.
            key: list only this key; with ``per_kind``, this kind.

        Raises InvalidTask if the queue's name is not valid.
        """
        if key is not None:  # any text: the empty key lists the tasks without one
            key = printable(key) if isinstance(key, str) else checked_key("key", key)
        return self._runner.drive(queue_keys(self._namespace.queue(queue), limit, key))

    def paused_queues(self) -> tuple[str, ...]:
        """The names of all paused queues, sorted. Some of these queues may not exist."""
        return self._runner.drive(inspect.paused_names(self._namespace))

    def schedules(self, config: Config | None = None) -> tuple[ScheduleInfo, ...]:
        """Returns the schedules that daemons or Go services have registered, sorted by name.

        Each comes with its next five times. For stored schedules, of which there may be many, use
        `list_schedules`.

        Args:
            config: also list the schedules of this configuration.
        """
        configured = () if config is None else schedules_of(config)
        return tuple(self._list(timetable(self._namespace, configured)))

    def list_schedules(
        self, config: Config | None = None, start: str = "", limit: int = 100, *, _upcoming: int = UPCOMING
    ) -> SchedulePage:
        """Returns a page of up to ``limit`` stored schedules (500 at most), sorted by name.

        The first page begins with the schedules that `schedules` returns.

        Args:
            start: the first name to list: ``next`` of the previous page, or any text.
        """
        configured = () if config is None else schedules_of(config)
        return self._list(list_schedules(self._namespace, configured, start, limit, _upcoming))

    def stored_schedule(self, name: str) -> Schedule | None:
        """Returns the stored schedule with this name, as `run_schedule` takes it; None if there is none.

        Raises InvalidTask if its stored definition cannot be read.
        """
        found = self._list(find_stored(self._namespace, name))
        return found[0].readable() if found else None

    def declared_schedules(self) -> tuple[Schedule, ...]:
        """Returns the schedules that daemons have found in the application's code, for `run_schedule`."""
        return tuple(self._list(declared_schedules(self._namespace)))

    def actions(self, limit: int = 50) -> tuple[Action, ...]:
        """The actions of operators on queues, tasks and daemons, newest first; a thousand are kept."""
        return self._runner.run(read_actions(self._namespace, limit))

    def daemons(self, *, vanished: bool = False) -> tuple[Daemon, ...]:
        """The running daemons of all hosts, by name, as they were up to 5 seconds ago.

        Args:
            vanished: also list those that went silent without stopping in the last hour, unless replaced.
        """
        return self._list((hosts.with_vanished if vanished else read_daemons)(self._namespace))

    def history(self, since: float | None = None) -> tuple[HistoryPoint, ...]:
        """How many attempts have ended and failed on all daemons, and how long they waited and ran.

        Args:
            since: unix seconds, up to 8 days ago; default: an hour ago.

        Returns a point for each minute, or for each quarter of an hour if ``since`` is more than 6 hours ago.
        The last one is the newest that is complete. Daemons record points only while some daemon serves a
        console (`http.console`), and for an hour after the last console stops.
        """
        return self._runner.drive(read_history(self._namespace, since, self._history))

    def list_tasks(
        self,
        queue: str,
        state: State | str,
        after: str = "",
        limit: int = 50,
        *,
        brief: bool = False,
        key: Key | None = None,
        kind: str | None = None,
    ) -> TaskPage:
        """Lists the tasks of a queue in one state, page by page.

        Args:
            state: a `State`, or its lower-case name.
            after: ``next`` of the previous page; empty for the first page.
            limit: the maximum number of tasks on the page, up to 500.
            brief: if a task's message exceeds 64 KiB, return `ListedTask.args_start` instead of ``args``.
            key: only tasks with this key. A page may then be empty although ``next`` is not.
            kind: only tasks of this kind, in the same way.

        Raises InvalidTask if the queue's name is not valid, ValueError for a wrong ``state`` or ``after``.
        """
        keys, matching = self._namespace.queue(queue), Matching(kind=kind, key=key)
        only = matching.key_and_kind
        page = self._runner.drive(
            inspect.list_tasks(keys, state_named(state), after, limit, brief=brief, only=only)
        )
        tasks = self._runner.drive(with_decisions(keys, [*filter(matching, page.tasks)]))
        return replace(page, tasks=tuple(tasks))

    def search_tasks(
        self,
        queue: str,
        state: State | str,
        *,
        kind: str | None = None,
        key: Key | None = None,
        text: str | None = None,
        since: float | None = None,
        after: str = "",
        limit: int = 50,
        within_s: float = 0.15,
        brief: bool = False,
        sleeping: bool | None = None,
    ) -> FoundTasks:
        """Searches for tasks of a queue in one state, for a limited time.

        Pending, archived and completed tasks come newest first. Scheduled and retried ones begin with the one
        that is due next, active ones with the one that was enqueued first.

        Args:
            state: a `State`, or its lower-case name.
            kind: only tasks of this kind.
            key: only tasks with this key.
            text: only tasks with this id, or whose kind, key, arguments, error or wait contain it.
            since: only tasks whose `ListedTask.at` is this unix time or later. That is when a task was
                archived, is due (scheduled, retry), or expires (completed). No pending or active task
                matches.
            after: ``next`` of the previous result, to continue the same search.
            limit: the most tasks to find, up to 200.
            within_s: after this time it returns the tasks found so far, and a cursor from which to continue.
            brief: as in `list_tasks`. ``text`` is still searched in all of the arguments.
            sleeping: only waiting tasks (True), or only others (False).

        Raises InvalidTask if the queue's name is not valid, ValueError for a wrong ``state`` or ``after``.
        """
        keys = self._namespace.queue(queue)
        matching = Matching(kind=kind, since=since, text=text, sleeping=sleeping, key=key)
        search = search_tasks(
            keys, state_named(state), matching, after=after, limit=limit, within_s=within_s, brief=brief
        )
        found = self._runner.drive(search)
        return replace(found, tasks=tuple(self._runner.drive(with_decisions(keys, found.tasks))))

    def ended_tasks(
        self,
        queues: str | Iterable[str] | None = None,
        *,
        task_id: TaskId | None = None,
        kind: str | None = None,
        key: Key | None = None,
        outcome: str | None = None,
        text: str | None = None,
        since: float | None = None,
        until: float | None = None,
        after: str = "",
        limit: int = 50,
        within_s: float = inf,
    ) -> EndedTasks:
        """Searches the records that workers keep of ended tasks if ``history`` is configured, newest first.

        Args:
            queues: default: all queues.
            text: only records with this id, or whose kind, key, arguments, result or error contain it.
            since: only tasks that ended at this unix time or later.
            until: only tasks that ended at this unix time or earlier.
            after: ``next`` of the previous result, to continue the same search.
            within_s: after this time it returns the records found so far.

        Raises InvalidTask if a queue's name is not valid, ValueError for a wrong ``outcome`` or ``after``.
        """
        task_id = None if task_id is None else id_text(task_id)
        key = key if key is None or isinstance(key, str) else checked_key("key", key)
        wanted = Wanted(task_id, kind, key, outcome, text, since, until)
        search = search_ended(self._keys_of(queues), wanted, after=after, limit=limit, within_s=within_s)
        return self._runner.drive(search)

    def _keys_of(self, queues: str | Iterable[str] | None) -> list[QueueKeys]:
        names = self.queue_names() if queues is None else [queues] if isinstance(queues, str) else queues
        return [self._namespace.queue(name) for name in dict.fromkeys(names)]

    def read_reasons(self, reasons: Reasons) -> bool:
        """Adds the next page of a queue's dead letters to ``reasons``; returns whether there may be more.

        Later calls with the same object read only the dead letters that it has not seen. Tasks that have been
        run or deleted meanwhile stay counted, so begin with a new object after that.
        """
        return self._runner.drive(reasons.read_page(self._namespace.queue(reasons.queue)))

    def show_task(self, queue: str, task_id: TaskId, *, brief: bool = False) -> TaskDetails:
        """Everything that Redis stores of a task. Raises TaskNotFound.

        Args:
            brief: of a step's result above 1 KiB, return only the beginning, in `TaskDetails.step_starts`;
                of the output, only about the last 64 KiB.
        """
        task_id, keys = checked_id(task_id), self._namespace.queue(queue)
        found = self._runner.run(inspect.show_task(keys, task_id, brief))
        if found is None:
            raise TaskNotFound(f"no task {task_id!r} in queue {queue!r}")
        if found.state is State.ARCHIVED:
            return replace(found, decision=self._runner.drive(read_decisions(keys, [task_id])).get(task_id))
        return found

    def find_task(self, task_id: TaskId, *, brief: bool = False) -> TaskDetails:
        """Searches all queues for a task, and returns its details as `show_task` does.

        Raises TaskNotFound, also if several queues have a task with this id.
        """
        return self.show_task(self._where(checked_id(task_id), None).name, task_id, brief=brief)

    def why_waiting(self, task: TaskDetails, config: Config | None = None) -> tuple[WaitReason, ...]:
        """Every reason why a task has not started; empty if it runs or has ended.

        Args:
            config: the daemon's configuration. Without it, a queue's own ``max_in_flight`` is not known.
        """
        queue = self._namespace.queue(task.queue)
        limits = config.all_queues.get(task.queue) if config else None
        pool = Expected.of(config).pools.get(task.queue) if config else None
        awaited = self._runner.drive(why_asleep(self._namespace, task))
        waiter = Waiter.of(task)
        reasons = self._runner.drive(why_waiting(queue, waiter, limits, pool))
        return (
            *awaited,
            *(self._runner.drive(with_hang_advice(queue, waiter.kind, reason)) for reason in reasons),
        )

    def group_status(self, task: TaskDetails) -> GroupStatus | None:
        """Returns the progress and the failed members of a task's group; None if the task is in no group."""
        return self._runner.drive(group_status(self._namespace, task))

    def _where(self, task_id: str, queue: str | None) -> QueueKeys:
        """Returns the Redis keys of a task's queue; if ``queue`` is None, all queues are searched."""
        return self._runner.drive(inspect.queue_having(self._namespace, task_id, queue))

    def name_entries(self, entries: Iterable[tuple[str, str]]) -> dict[tuple[str, str], tuple[str, str]]:
        """Looks up the task id and kind of stream entries, which are given as ``(queue, entry id)``.

        Returns ``(task id, kind)`` keyed by the given pairs. Unknown entries are left out, and at most 500
        entries per queue are looked up.
        """
        return self._runner.drive(name_entries(self._namespace, entries))

    def progress_of(self, tasks: Iterable[tuple[str, TaskId]]) -> dict[tuple[str, str], Progress]:
        """Returns the progress that tasks have last reported, keyed by the given ``(queue, id)`` pairs.

        Tasks that have reported none are left out.
        """
        queues_and_ids = [(queue, id_text(task_id)) for queue, task_id in tasks]
        return self._runner.drive(progress_of(self._namespace, queues_and_ids))

    def examine(self, *, deep: bool = False, expected: Expected | None = None) -> Examination:
        """Finds problems of the server and the queues, and says how to fix them: `chronosd doctor`.

        Args:
            deep: also check that each task is in exactly one location. This reads all tasks, page by page.
            expected: the daemon's settings, from `Expected.of`; by default, none are assumed.
        """
        return examine(self._runner, self._namespace, expected or Expected(), deep=deep)
