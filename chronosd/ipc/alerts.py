"""What the supervisor and the process that checks for alerts tell each other.

Each pass has a process of its own, so whatever must outlast a pass without Redis travels with these.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from chronosd.config.schema import Config

PASS_S = 60.0
"""The time limit of a pass, including the delivery of its messages."""


@dataclass(frozen=True, slots=True)
class PassSpec:
    """What a pass is given when it is forked."""

    config: Config
    redis_url: str = field(repr=False)
    """The server's URL, also for ``embedded://``."""
    measures: dict[str, Any]
    """The daemon's answer to the command ``measures``."""
    memory: dict[str, Any]
    """The `PassReport.memory` of the previous pass; empty for the first."""
    failure: str = ""
    """Why the previous pass has ended without a report. If set, this pass only reports that."""


@dataclass(frozen=True, slots=True)
class PassReport:
    """The result of a pass. All values are JSON values, and contain no URL."""

    memory: dict[str, Any]
    sent: list[str] = field(default_factory=list)
    """The lines that at least one URL has accepted."""
    error: str = ""
    """Why alerts do not arrive; empty if they do."""
    failure: str = ""
    """As `Daemon.alert_failure`."""
