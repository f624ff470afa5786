"""Compares the arguments of an operator's task with the parameters of the running handlers.

Workers publish the parameters' names in Redis, but only for ``@handler`` functions. The client has already
read the newest version of them. That version may be outdated, or differ between daemons, so a mismatch counts
only if it holds for every running daemon with that kind.
"""

from __future__ import annotations

import json
from functools import cached_property
from time import monotonic
from typing import Any

from chronosd.broker import server
from chronosd.broker.admin.kinds import LEASE_S, PublishedKind, leased_versions
from chronosd.broker.tasks.once import resend_until_answered
from chronosd.client.catalog import BRIEF_S
from chronosd.client.core import Core
from chronosd.errors import BrokerError
from chronosd.handlers.dead_letter_args import letter_without
from chronosd.wording import did_you_mean, shortened

_MAX_NAME = 60


class ArgumentCheck:
    """Checks a task's arguments against the parameters that running daemons declare for its kind."""

    def __init__(self, core: Core, kind: str) -> None:
        self._core = core
        self._kind = kind
        self._newest = core.drafter.catalog.published(kind)

    def problem(self, args: Any) -> str:
        """Returns why no running handler accepts these decoded arguments; empty if some handler might."""
        # The client's catalog has the newest declaration. Those of the running daemons are read from Redis
        # only if it rejects the arguments, and at most once.
        given = args if isinstance(args, dict) else {}
        if not _mismatch(self._newest, given):
            return ""
        mismatches = [_mismatch(version, given) for version in self._running]
        if not mismatches or not all(mismatches):
            return ""
        hint = "" if isinstance(args, dict) else " in a JSON object"
        return f"the running handler of kind {self._kind!r} {mismatches[-1]}{hint}"

    @cached_property
    def _running(self) -> list[PublishedKind]:
        reads = (server.time(), leased_versions(self._core.drafter.namespace, self._kind))
        now, versions = self._core.drive(resend_until_answered(reads, monotonic() + BRIEF_S))
        if isinstance(now, BrokerError) or isinstance(versions, BrokerError):
            return []  # enqueueing reports an outage
        return [version for renewed_at, version in versions if now - renewed_at < LEASE_S]


def _mismatch(kind: PublishedKind, given: dict[str, Any]) -> str:
    if (unknown := kind.unknown(given)) and not _is_dead_letter(given):
        name = shortened(unknown[0], _MAX_NAME)
        accepted = list(kind.accepted or ())
        hint = did_you_mean(name, accepted) or f" (it has {', '.join(accepted) or 'none'})"
        return f"has no parameter {name!r}{hint}"
    if missing := kind.missing(given):
        noun = "argument" if len(missing) == 1 else "arguments"
        return f"requires the {noun} {', '.join(map(repr, missing))}"
    return ""


def _is_dead_letter(given: dict[str, Any]) -> bool:
    """Whether the arguments look like the dict that a handler of dead letters receives.

    Extra fields in that dict are not an error, because a worker passes only those that the handler accepts.
    """
    return letter_without(json.dumps(dict.fromkeys(given)).encode(), ()) is not None
