"""Keeps names from earlier releases working beside their successors. The manual uses only the successors.

Each function takes the current form, and adds or derives the old form. Three plain aliases are defined in
their classes instead: ``Cancellation.RESTLESS``, ``Chain.steps`` and ``Group.end``. The module
``client/inspector`` is an alias too.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from importlib import import_module
from typing import Any, Final

_SIGKILL: Final = 9
"""The number of SIGKILL on the daemon's host.

It is a literal, because a client on Windows lacks this signal.
"""

OLD_LOOP_NAMES: Final[Mapping[str, str]] = {
    "queue_setup": "groundwork",
    "dead_workers": "recovery",
    "task_lookup": "names",
    "unstarted": "strays",
    "cancellations": "cancels",
    "queue_metrics": "gauges",
}

_CLIENT_NAMES: Final[Mapping[str, str]] = {
    "AsyncClient": "chronosd",
    "Cancellation": "chronosd.inspector",
    "Client": "chronosd",
    "TaskInfo": "chronosd",
}


def client_attribute(name: str) -> Any:
    """Resolves an old import such as ``from chronosd.client import Client``.

    Raises AttributeError for an unknown name.
    """
    if name not in _CLIENT_NAMES:
        raise AttributeError(f"module 'chronosd.client' has no attribute {name!r}")
    return getattr(import_module(_CLIENT_NAMES[name]), name)


def status_with_old_keys(status: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the daemon's status with the old key ``steps`` added.

    ``steps`` is a copy of ``loops``, in which the maintenance loops have their former names.
    """
    steps = {OLD_LOOP_NAMES.get(loop, loop): age_s for loop, age_s in status["loops"].items()}
    return {**status, "steps": steps}


def doctor_with_old_keys(report: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the JSON report of ``chronosd doctor`` with the old key ``sound``, an alias of ``ok``."""
    return {**report, "sound": report["ok"]}


def meaning_with_old_keys(meaning: Mapping[str, Any]) -> dict[str, Any]:
    """Adds ``at once``, the old name of ``concurrency``, to ``check --json``'s explanation of settings."""
    return {**meaning, "at once": meaning["concurrency"]}


def crash_evidence(at: float, worker: str, error: str, stack: str) -> dict[str, Any]:
    """Builds an item of ``TaskDetails.evidence`` for an attempt whose worker has died."""
    # A stored attempt has no field for the signal or exit code, so they are parsed from the error's text.
    evidence: dict[str, Any] = {"at": at, "cause": error, "worker": worker}
    if found := re.search(
        r"(?:killed by signal (?P<signal>\d+)|exited with code (?P<exit_code>\d+)).*", error
    ):
        evidence["cause"] = f"worker {found[0]}"
        evidence |= {key: int(number) for key, number in found.groupdict().items() if number}
    elif "its worker was killed" in error:  # by the supervisor
        evidence["signal"] = _SIGKILL
    if stack:
        evidence["stack"] = stack
    return evidence
