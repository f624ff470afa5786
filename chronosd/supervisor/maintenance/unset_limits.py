"""Warns when the finished tasks of a `chronosd.Worker` accumulate, because nothing limits them.

An in-process worker does not apply the janitor's default limits, because a stopped daemon may be configured
to keep more tasks.
"""

from __future__ import annotations

from collections.abc import Sequence

from chronosd.broker.commands import Operation, send_each
from chronosd.broker.keys import QueueKeys
from chronosd.broker.tasks.maintenance import count_trimmable
from chronosd.config.schema import JanitorConfig
from chronosd.log import get_logger
from chronosd.supervisor.maintenance.loop import PassResult
from chronosd.task import State

log = get_logger("chronosd.supervisor")

_DEFAULTS = JanitorConfig()


class UnsetLimits:
    """The maintenance work that warns an in-process worker's user when finished tasks accumulate.

    By default, a daemon deletes old completed and archived tasks, but an in-process worker does not. Each
    pass counts the tasks that a daemon would have deleted.

    Args:
        queues: the queues that no daemon serves.
        warned: the settings, such as ``max_completed``, that a warning has already named. Each new warning
            adds to the set.
    """

    name = "unset limits"
    action = "count finished tasks"

    def __init__(self, queues: Sequence[QueueKeys], limits: JanitorConfig, warned: set[str]) -> None:
        self.interval_s = limits.interval
        self._queues = queues
        self._given = limits.model_fields_set
        self._warned = warned

    def run_once(self) -> Operation[PassResult]:
        # The janitor reports errors of these sets.
        if self._is_watched("max_completed"):
            over = yield from self._count(State.COMPLETED, None, _DEFAULTS.max_completed)
            expired = yield from self._count(State.COMPLETED, 0.0, 0)  # the janitor deletes them anyway
            queues = [name for name, count in expired.items() if over.get(name, 0) > count]
            self._warn("max_completed", "completed", queues, str(_DEFAULTS.max_completed))
        if self._is_watched("archived_retention"):
            aged = yield from self._count(State.ARCHIVED, _DEFAULTS.archived_retention, 0)
            queues = [name for name, count in aged.items() if count]
            self._warn(
                "archived_retention", "archived", queues, f"{_DEFAULTS.archived_retention / 86_400:g}d"
            )
        return PassResult()

    def _is_watched(self, key: str) -> bool:
        return key not in self._given and key not in self._warned

    def _count(self, state: State, age_s: float | None, keep: int) -> Operation[dict[str, int]]:
        counts = yield from send_each([count_trimmable(queue, state, age_s, keep) for queue in self._queues])
        return {queue.name: n for queue, n in zip(self._queues, counts, strict=True) if isinstance(n, int)}

    def _warn(self, key: str, state: str, queues: Sequence[str], default: str) -> None:
        if queues:
            self._warned.add(key)
            log.warning(
                "finished tasks exceed a daemon's default limit, which a Worker does not apply",
                state=state,
                queues=queues,
                remedy=f"set janitor.{key} to {default}, or to 0 for no limit",
            )
