"""Notices that the leader belongs to another stage of the application, such as staging beside production.

Stages that share a namespace and ``app.main`` share the lease, so only one of their schedules runs. The
lease's key cannot tell them apart: with a new key, an upgrade would have two leaders.

A daemon takes its leader for another stage if their ``task_default_queue`` differs, neither lists the other's
default queue under ``queues``, and its own schedule needs a queue to which the leader sends nothing. It
reports that after ten seconds.
"""

from __future__ import annotations

import json
from typing import NamedTuple

from chronosd.broker.tasks.beat import LEASE_S, BeatLease
from chronosd.wording import shortened

ERROR_AFTER_S = 2 * LEASE_S
"""The lease of a killed predecessor, which may have had other settings, has expired by then."""
_MAX_NAME = 60


class Stage(NamedTuple):
    """The queues of one daemon."""

    default: str
    """Its ``task_default_queue``."""
    served: list[str]
    targets: list[str]
    """The queues to which its scheduler would send tasks."""

    def encode(self) -> str:
        """As a JSON array, to which later versions may append items."""
        return json.dumps(self)

    @classmethod
    def decode(cls, encoded: str) -> Stage | None:
        """None for a leader that stores none, such as one of version 0.8 or a separate ``celery beat``."""
        try:
            default, served, targets, *_ = json.loads(encoded)
            return cls(str(default), list(map(str, served)), list(map(str, targets)))
        except (TypeError, ValueError):
            return None

    def is_shut_out_by(self, leader: Stage) -> bool:
        """While a deployment renames the default queue, one of its sides serves both names."""
        is_same_stage = self.default in (leader.default, *leader.served) or leader.default in self.served
        return not is_same_stage and not set(self.targets).issubset(leader.targets)


class StageWatch:
    """Compares a process that stands by with its leader. Instants are monotonic."""

    def __init__(self, own: Stage) -> None:
        self._own = own
        self._shut_out_at: float | None = None

    def error(self, lease: BeatLease, now: float) -> str:
        """The problem and its remedy, once another stage has led for `ERROR_AFTER_S`; otherwise empty."""
        leader = Stage.decode(lease.stage)
        if leader is None or not self._own.is_shut_out_by(leader):
            self._shut_out_at = None
            return ""
        if self._shut_out_at is None:
            self._shut_out_at = now
        if now - self._shut_out_at < ERROR_AFTER_S:
            return ""
        ours, theirs = (shortened(stage.default, _MAX_NAME) for stage in (self._own, leader))
        return (
            f"the schedule for the queue {ours!r} does not run, because the leader's application has the same"
            f" name, but the task_default_queue {theirs!r}; give each stage its own `namespace` in"
            " chronos.yaml, or its own app.main"
        )
