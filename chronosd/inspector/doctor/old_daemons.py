"""Finds queues that use ``cost``, ``end`` or ``spread`` while a daemon that ignores them serves the queue."""

import re
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress

from chronosd.broker.admin.daemons import Daemon
from chronosd.broker.admin.kinds import running_kinds
from chronosd.broker.admin.partial_reads import if_reachable
from chronosd.broker.admin.stale_schedules import SCAN_S, scan_stored
from chronosd.broker.admin.stored_schedules import ENDED, Stored
from chronosd.broker.admin.timetable import registered
from chronosd.broker.commands import Operation, number, redis_command, send
from chronosd.broker.keys import Namespace, QueueKeys
from chronosd.broker.shared_reads import SharedRead
from chronosd.broker.tasks.schedule import Schedule
from chronosd.config.command_line import command
from chronosd.config.schedule_window import Window
from chronosd.errors import BrokerRefused
from chronosd.inspector.doctor.finding import Finding, listed

_OLD_VERSION = re.compile(r"[1-3]\.")
_EFFECTS = {
    "cost": "each task counts as 1 against a rate limit",
    "end": "schedules fire after their end",
    "spread": "the tasks of schedules are not delayed",
}


class OldDaemonCheck:
    """Checks the queues of one examination. It reads nothing for a queue that no old daemon serves."""

    def __init__(self, namespace: Namespace, daemons: Sequence[Daemon]) -> None:
        running = (daemon for daemon in daemons if daemon.state not in ("stopped", "vanished"))
        self._old = [daemon for daemon in running if _OLD_VERSION.match(daemon.version)]
        self._declared = SharedRead(lambda: if_reachable(namespace, registered(namespace)))
        self._kinds = SharedRead(lambda: if_reachable(namespace, send(running_kinds(namespace))))

    def check(self, queue: QueueKeys) -> Operation[list[Finding]]:
        """Returns a finding for each option that the queue uses and a daemon ignores. Raises BrokerError."""
        daemons = [f"{daemon.name} ({daemon.version})" for daemon in self._old if queue.name in daemon.queues]
        used = (yield from self._used_options(queue)) if daemons else ()
        subject = f"daemon {daemons[0]} ignores" if len(daemons) == 1 else f"daemons {listed(daemons)} ignore"
        remedy = "upgrade chronosd on each such host, and restart its daemon; to list the daemons: "
        return [
            Finding(
                "option-ignored",
                f"{subject} `{option}`, which this queue uses: {effect}",
                remedy + command("daemons"),
                is_error=False,
            )
            for option, effect in _EFFECTS.items()
            if option in used
        ]

    def _used_options(self, queue: QueueKeys) -> Operation[set[str]]:
        def visit(stored: Stored, schedule: Schedule) -> None:
            if number(stored.score) < ENDED:  # otherwise no daemon reads it again
                used.update(_options_of(schedule.window, schedule.options.cost))

        used: set[str] = set()
        with suppress(BrokerRefused):  # a key of another type, which is a finding of its own
            if (yield from send(redis_command("HEXISTS", queue.flow, "costs"))):
                used.add("cost")
            for kind in ((yield from self._kinds.get()) or {}).values():  # an empty queue loses its flag
                has_cost = kind.options.get("cost") or "cost" in kind.computed
                if has_cost and (kind.options.get("queue") or "default") == queue.name:
                    used.add("cost")
            for entry in (yield from self._declared.get()) or ():
                used.update(_options_of(entry.window) if entry.queue == queue.name else ())
            # An old daemon drops a stored schedule's cost, so the queue's flag does not show that.
            yield from scan_stored(queue, visit, time.monotonic() + SCAN_S)
        return used


def _options_of(window: Window, cost: int | None = None) -> Iterator[str]:
    values = {"cost": cost, "end": window.end_at, "spread": window.spread_ms}
    return (option for option, value in values.items() if value is not None)
