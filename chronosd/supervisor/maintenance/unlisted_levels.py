"""Empties the priority levels of a Django project that its file does not list, such as ``emails.high``.

Such a level has tasks if release 0.1 stored them, or the file has stopped listing the level. They are moved
to the level's queue, in whatever state they are. The level is then removed from the set of all queues, where
releases before 2.0 have registered it even if it never had a task.
"""

from __future__ import annotations

from collections.abc import Callable

from chronosd.broker import server
from chronosd.broker.admin.consumers import consumers
from chronosd.broker.admin.inspect import queue_names
from chronosd.broker.commands import Operation, redis_command, run_together, send, send_all
from chronosd.broker.keys import Namespace, QueueKeys
from chronosd.broker.tasks import limits
from chronosd.broker.tasks.enqueue import register_queues, unregister_queue
from chronosd.broker.tasks.move import first_locations, move_tasks
from chronosd.config.priority_queues import unlisted_levels
from chronosd.config.schema import Config
from chronosd.errors import BrokerRefused
from chronosd.log import get_logger
from chronosd.supervisor.maintenance.loop import PassResult

log = get_logger("chronosd.supervisor")


class UnlistedLevels:
    """The maintenance work that moves the tasks of unlisted levels, and then unregisters the levels.

    It leaves a level alone while another daemon serves it.
    """

    name = "unlisted_levels"
    action = "move the tasks of an unlisted priority level"
    interval_s = server.ANNOUNCED_EVERY_S

    def __init__(self, namespace: Namespace, config: Callable[[], Config]) -> None:
        self._namespace = namespace
        self._config = config

    def run_once(self) -> Operation[PassResult]:
        namespace, queues = self._namespace, unlisted_levels(self._config())
        levels = queues.keys() & (yield from queue_names(namespace))
        if not levels:
            return PassResult()
        now = yield from send(server.time())
        levels -= yield from send(server.served_queues(namespace, now - 3 * server.ANNOUNCED_EVERY_S))
        moved, errors = yield from run_together(
            {name: self._empty(namespace.queue(name), namespace.queue(queues[name])) for name in levels}
        )
        has_moved = any(moved.values())
        return PassResult(has_moved, next_in_s=0.0 if has_moved else None, errors=errors)

    def _empty(self, level: QueueKeys, queue: QueueKeys) -> Operation[int]:
        """Moves some of a level's tasks and returns their number, or unregisters the level if it is empty."""
        if (yield from self._has_workers(level)):
            return 0
        locations = yield from first_locations(level)
        if not locations:
            yield from self._unregister(level)
            return 0
        paused = yield from send(limits.paused_of(self._namespace, [level.name, queue.name]))
        if paused == {level.name}:  # the move would start paused tasks
            return 0
        count = yield from move_tasks(level, queue, locations)
        if count:
            log.info("tasks of an unlisted level moved", source=level.name, queue=queue.name, count=count)
        return count

    def _has_workers(self, level: QueueKeys) -> Operation[bool]:
        """Whether a draining daemon or chronos-go works on the level. Neither announces itself."""
        try:
            workers = yield from send(consumers(level, self._config().recover_min_idle))
        except BrokerRefused:  # no stream, or no group
            return False
        return any(not worker.is_stale and (worker.pending or worker.is_go) for worker in workers)

    def _unregister(self, level: QueueKeys) -> Operation[None]:
        namespace = self._namespace
        if (yield from send(redis_command("EXISTS", level.timetable))):  # listings must find its schedules
            return
        yield from send_all([unregister_queue(namespace, level.name), limits.resume(namespace, level.name)])
        if (yield from first_locations(level)):  # a task has arrived in the meantime
            yield from send(register_queues(namespace, [level.name]))
