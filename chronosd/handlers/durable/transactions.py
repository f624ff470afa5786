"""Warns of a wait within a database transaction, which the end of the attempt rolls back."""

from __future__ import annotations

import logging

from chronosd import framework
from chronosd.task import running_task

_log = logging.getLogger("chronosd.worker")

_reported_kinds: set[str] = set()
"""The task kinds for which this process has already warned of a wait within a transaction."""


def warn_if_in_transaction(name: str) -> None:
    """Warns, once per kind, if a wait is about to end the attempt within a database transaction."""
    project, task = framework.current(), running_task.get()
    kind = "" if task is None else task.kind
    if project is not None and kind not in _reported_kinds and project.is_in_transaction():
        _reported_kinds.add(kind)
        _log.warning(
            "a task of kind %s waits at %r inside transaction.atomic: the wait rolls the transaction back,"
            " but its steps stay completed; end the block before the wait, or open it within a step",
            *(kind, name),
        )
