"""Tells daemons from in-process workers (`chronosd.Worker`) among the announcements in ``P:daemons``."""

from __future__ import annotations

from typing import Any, NamedTuple

from chronosd.broker import server
from chronosd.broker.commands import Command, call, redis_command, text
from chronosd.broker.keys import Namespace

_IN_PROCESS = " guest"
"""Follows the name of an in-process worker, in a member that it renews beside its usual announcement."""


class AnnouncedDaemon(NamedTuple):
    """A daemon that has run within the last hour."""

    queues: frozenset[str]
    lease_s: float
    """Its ``recover_min_idle``."""
    at: float
    """Its last announcement, in unix seconds."""


def announce_in_process(namespace: Namespace, name: str) -> Command[int]:
    """Marks a run as an in-process worker. Returns the server's clock, in unix seconds."""
    return call("announce", (namespace.daemons,), ["", name + _IN_PROCESS], lambda reply: int(reply[0]))


def daemons_without_in_process(namespace: Namespace) -> Command[list[AnnouncedDaemon]]:
    """The daemons that have announced their queues."""

    def parse(reply: Any) -> list[AnnouncedDaemon]:
        members = [text(member) for member in reply[::2]]
        at = {
            member.rpartition(" ")[0]: float(score)
            for member, score in zip(members, reply[1::2], strict=True)
        }
        queues = server.announced_limits(namespace, 0).parse(members)
        return [
            AnnouncedDaemon(frozenset(queues[name]), lease_s, at[name])
            for name, lease_s in server.running_daemons(namespace, 0).parse(members).items()
            if name in queues and name + _IN_PROCESS not in members
        ]

    return redis_command("ZRANGEBYSCORE", namespace.daemons, 0, "+inf", "WITHSCORES", parse=parse)
