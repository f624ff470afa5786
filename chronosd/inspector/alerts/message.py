"""Words a message."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from chronosd.config.schema import Config
from chronosd.inspector.alerts.ledger import Alert, Entry
from chronosd.wording import counted, shortened

OUTAGE = "daemon-without-redis"
REFUSAL = "daemon-refused"

SENTENCES = {
    "beat-failed": "Celery's beat has failed",
    "beat-without-leader": "Celery's beat has no leader, so no periodic task is sent",
    "behind": "Tasks wait too long for their start",
    "blocked-loop": "A worker's event loop is blocked",
    "cannot-confirm": "Redis cannot confirm writes",
    "cannot-persist": "Redis cannot write to its disk",
    "daemon-failing": "One daemon fails tasks far more often than the others",
    REFUSAL: "Redis refuses a daemon's commands, as when it is full",
    "daemon-stuck": "A daemon's maintenance makes no progress",
    "daemon-vanished": "A daemon has vanished without stopping",
    OUTAGE: "Redis is unreachable",
    "deadlock": "Tasks wait for each other's ordered keys",
    "diverged-replays": "Tasks were archived because a replay took another path",
    "eviction": "Redis may evict tasks",
    "failed-after-work": "Tasks have failed after their work was done",
    "failing": "Tasks keep failing",
    "follow-ups": "Tasks of workflows do not reach another node of the cluster",
    "hidden-backlog": "No daemon serves a queue whose tasks chronos-go cannot see",
    "late": "Delayed tasks or retries are overdue",
    "main-process-failed": "The process for Celery's bootsteps has failed",
    "memory": "Redis is nearly full",
    "min-idle-differs": "Daemons differ in recover_min_idle, so tasks may run twice",
    "missing-command": "Redis lacks a required command",
    "new-dead-letters": "Tasks were archived after failures in the last 24 hours",
    "no-group": "No daemon has ever served a queue with pending tasks",
    "no-permission": "The Redis user lacks a permission",
    "old-daemon": "A daemon is too old for a feature that is in use",
    "outbox-failed": "The outbox cannot be relayed",
    "outbox-not-checked": "The outbox has not been checked recently",
    "outbox-refused": "Tasks in the outbox cannot be enqueued",
    "poison": "Tasks crash their workers",
    "pool-not-running": "No daemon runs one of the pools",
    "redis-unavailable": "A node of the cluster is unavailable",
    "reload-failed": "A reload has failed, so the previous code still runs",
    "replica": "Redis is a read-only replica",
    "schedule-mark": "A schedule does not fire, because its stored time is wrong",
    "schedule-overdue": "A stored schedule is overdue",
    "schedule-twice": "A schedule is stored in two queues, and fires in both",
    "schedule-unreadable": "No daemon can read a stored schedule",
    "schedule-unserved": "No daemon serves the queue of stored schedules",
    "stream-exhausted": "A queue cannot accept further tasks",
    "stuck": "The tasks of a silent worker are not recovered",
    "tasks-in-database-0": "Tasks remain in database 0",
    "unregistered": "A queue has tasks, but is missing from the set of queues",
    "unreported-failures": "Groups wait for failed members that no daemon reports",
    "unserved": "No worker serves a queue with pending tasks",
    "worker-stopped": "A worker process is suspended",
    "workers-missing": "Workers are missing, or cannot work",
    "wrong-type": "Another program has overwritten a key",
}
"""By the code of a finding."""

_MAX_NAME = 100

_MARKUP = re.compile(r"[!-,;-@\[-^`{-~]|(?<![^\W_])[_:]|[_:](?![^\W_])")
"""The punctuation of ASCII, except ``-./``, and ``_`` and ``:`` within a word."""
_TO_FULL_WIDTH = 0xFEE0


class Message(NamedTuple):
    """Plain text for a chat or a mail."""

    title: str
    lines: list[str]
    tone: str
    """One of Apprise's types: ``failure``, ``success`` or ``info``."""


def compose(config: Config, entries: Sequence[Entry]) -> Message:
    """The message with the news of these entries."""
    entries = sorted(entries, key=lambda entry: (entry.news == "Ended", bool(entry.alert.queue)))
    lines = [_line(entry) for entry in entries]
    ended = Counter(entry.news for entry in entries)["Ended"]
    if current := len(entries) - ended:
        return Message(_title(config, counted(current, "problem")), lines, "failure")
    return Message(_title(config, f"{counted(ended, 'problem')} ended"), lines, "success")


def compose_test(config: Config) -> Message:
    """The message of ``doctor --alert``."""
    return Message(_title(config, "test"), ["This is a test. Alerts will arrive here."], "info")


def _title(config: Config, summary: str) -> str:
    return f"chronosd {inert(config.namespace)}: {summary}"


def _line(entry: Entry) -> str:
    alert = entry.alert
    names = {"queue": alert.queue, "kind": alert.kind, "host": alert.host}
    facts = [f"{label} {inert(name)}" for label, name in names.items() if name]
    facts += [] if entry.news == "Ended" else _numbers(alert)
    sentence = SENTENCES.get(alert.code, "An error was found")
    return f"{entry.news}: {sentence} ({', '.join([inert(alert.code), *facts])})"


def _numbers(alert: Alert) -> list[str]:
    count = f"{'at least ' if alert.is_estimate else ''}{counted(alert.count, 'task')}" if alert.count else ""
    return [*filter(None, (count, inert(alert.exception)))]


def inert(name: str) -> str:
    """A name that no chat reads as a mention or as markup: producers choose the names of kinds and queues.

    Punctuation becomes its full-width form, which looks alike.
    """
    printable = "".join(letter if letter.isprintable() else "?" for letter in shortened(name, _MAX_NAME))
    return _MARKUP.sub(lambda mark: chr(ord(mark[0]) + _TO_FULL_WIDTH), printable)
