"""The log of what operators did to queues, tasks and daemons: a stream with the newest thousand actions."""

from __future__ import annotations

import getpass
import os
import socket
from dataclasses import dataclass
from typing import Any

from chronosd.broker.commands import Command, by_name, number, redis_command, text
from chronosd.broker.keys import Namespace

KEPT = 1000
"""About how many actions are kept."""


@dataclass(frozen=True, slots=True)
class Action:
    """Something that an operator did."""

    action: str
    """The command that does it, such as ``task run-all``."""
    queue: str
    """Empty for a command to a daemon."""
    kind: str = ""
    """Empty if it concerned tasks of several kinds, or a single task."""
    task: str = ""
    """The id of a single task."""
    count: int = 1
    """How many tasks or queues were changed."""
    user: str = ""
    """Such as ``anna@web1``. Anyone who may write to Redis can claim to be anyone."""
    source: str = ""
    """``cli``, ``console``, or ``python`` for a program that uses `chronosd.Inspector`."""
    at: float = 0.0
    """Unix seconds by the server's clock."""
    daemon: str = ""
    """The daemon that was given the command, such as ``scale``."""
    detail: str = ""
    """What the command asked for, such as ``8 workers, before: 2``."""


_FIELDS = ("action", "queue", "kind", "task", "count", "user", "source", "daemon", "detail")


def write_action(namespace: Namespace, action: Action) -> Command[None]:
    """Adds an action, and deletes the oldest ones."""
    words: list[str | bytes] = []
    for name in _FIELDS:
        if value := getattr(action, name):
            words += (name, str(value).encode("utf-8", "backslashreplace"))
    return redis_command("XADD", namespace.actions, "MAXLEN", "~", KEPT, "*", *words, parse=lambda _: None)


def read_actions(namespace: Namespace, limit: int) -> Command[tuple[Action, ...]]:
    """The newest actions, the last one first."""

    def parse(reply: Any) -> tuple[Action, ...]:
        return tuple(_action(text(entry), words) for entry, words in reply)

    return redis_command("XREVRANGE", namespace.actions, "+", "-", "COUNT", limit, parse=parse)


def _action(entry: str, words: list[Any]) -> Action:
    fields = by_name(words)
    known: dict[str, Any] = {name: text(fields.get(name)) for name in _FIELDS}
    known["count"], known["at"] = number(fields.get("count")), int(entry.partition("-")[0]) / 1000
    return Action(**known)


def local_user() -> str:
    """Name and host of the user of this process; under sudo, of the one who called it."""
    try:
        name = os.environ.get("SUDO_USER") or getpass.getuser()
    except (ImportError, KeyError, OSError):  # a container may run as a user without a name
        name = str(os.getuid()) if hasattr(os, "getuid") else "unknown"
    return f"{name}@{socket.gethostname()}"
