"""Chooses the findings that are worth a message, and turns them into alerts.

A finding's text may quote the application, so an alert takes only its code, its names and its count.
"""

from __future__ import annotations

import builtins
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from chronosd.broker.admin.daemons import Daemon
from chronosd.broker.admin.facts import ListedTask
from chronosd.broker.admin.inspect import queue_stats
from chronosd.broker.admin.partial import if_reachable
from chronosd.broker.commands import Operation
from chronosd.broker.keys import Namespace
from chronosd.inspector.alerts.ledger import Alert
from chronosd.inspector.doctor.daemon import NameOf, daemon_findings
from chronosd.inspector.doctor.finding import Expected, Finding, without_held_backlogs
from chronosd.inspector.doctor.hosts import check_hosts
from chronosd.inspector.doctor.tasks import is_reported, recent_dead_letters
from chronosd.inspector.reasons import NO_FAILURES, pattern_of
from chronosd.ipc.control_client import DaemonStatus

_WARNINGS = {
    "behind",
    "daemon-vanished",
    "diverged-replays",
    "failed-after-work",
    "failing",
    "memory",
    "poison",
    "pool-not-running",
    "reload-failed",
    "retrying",
    "slow-task",
}
"""The warnings that are reported, besides dead letters and all errors."""
_IN_REDIS = {"workers-missing", "reload-failed", "reload-waits", "recycling-waits"}
"""A daemon's problems that `check_hosts` finds too, even if that daemon has no alerts."""
_OF_BACKLOG = {"behind", "late", "no-group", "unserved"}
"""``wait: false`` turns these off."""
_OVER = {"blocking"}
"""Errors about the past. While a loop is blocked, its daemon reports that."""

_SUBTASK = re.compile(r"\btask ([0-9a-f-]{36}:\S+) failed: ")
"""How the error of a parent names its failed subtask."""
_QUALIFIED_TYPE = re.compile(r"(?:[a-z_]\w{0,39}\.)(?:(?:\w{1,40}|<locals>)\.){0,6}[A-Z][A-Za-z]{1,59}")


def own_alerts(measures: DaemonStatus, name_of: NameOf) -> list[Alert]:
    """The problems that only a daemon itself can see, such as a blocked event loop."""
    findings = (one for one in daemon_findings(measures, name_of) if one.code not in _IN_REDIS)
    return _merged(alert for one in findings for alert in _alerts_of(replace(one, daemon=measures["name"])))


def shared_alerts(
    namespace: Namespace,
    findings: Sequence[Finding],
    daemons: Iterable[Daemon],
    expected: Expected,
    now: float,
) -> Operation[list[Alert]]:
    """The problems among the ``findings`` of an examination. Raises BrokerError."""
    # an examination names only the first few daemons with a problem
    chosen = [
        one for one in without_held_backlogs(findings) if not one.daemon or one.code == "daemon-failing"
    ]
    chosen += [finding for daemon in daemons for finding in check_hosts([daemon], now)]
    alerts: list[Alert] = []
    for finding in chosen:
        if finding.code not in _OF_BACKLOG or (yield from _exceeds_wait(namespace, finding, expected)):
            alerts += _alerts_of(finding)
    return _merged([*alerts, *(yield from _dead_letters(namespace, findings))])


def _exceeds_wait(namespace: Namespace, finding: Finding, expected: Expected) -> Operation[bool]:
    wait_s = expected.wait_s(finding.queue)
    if wait_s is None or finding.code != "behind":
        return wait_s is not None
    # doctor reports a queue sooner if one kind holds its slots
    stats = yield from if_reachable(namespace, queue_stats(namespace.queue(finding.queue)))
    return stats is not None and (stats.oldest_pending_s or 0.0) > wait_s


def _alerts_of(finding: Finding) -> Iterator[Alert]:
    if finding.code in _OVER or not (finding.is_error or finding.code in _WARNINGS):
        return
    code = "failing" if finding.code == "retrying" else finding.code  # two stages of one problem
    has_one_kind = len(finding.kinds) == 1 and code != "behind"  # whose kind may come and go
    yield Alert(
        code,
        queue="" if code == "redis-unavailable" else finding.queue,  # one node may have many queues
        kind=finding.kinds[0] if has_one_kind else "",
        host=finding.daemon.rpartition("-")[0],
        count=finding.count,
        is_estimate=finding.is_estimate,
        exception=exception_in(finding.pattern.text) if finding.pattern else "",
    )


def _merged(alerts: Iterable[Alert]) -> list[Alert]:
    """One alert for each name, with the sum of the counts."""
    by_name: defaultdict[tuple[str, ...], list[Alert]] = defaultdict(list)
    for alert in alerts:
        by_name[alert.name].append(alert)
    return [
        replace(
            max(alike, key=lambda alert: alert.count),
            count=sum(alert.count for alert in alike),
            is_estimate=any(alert.is_estimate for alert in alike),
        )
        for alike in by_name.values()
    ]


def _dead_letters(namespace: Namespace, findings: Sequence[Finding]) -> Operation[list[Alert]]:
    """One alert for each queue and kind. It reads the tasks again, because findings group them by error."""
    poison = {(one.queue, kind) for one in findings if one.code == "poison" for kind in one.kinds}
    letters: list[ListedTask] = []
    partly_read: set[str] = set()
    for queue in dict.fromkeys(one.queue for one in findings if one.code in ("new-dead-letters", "poison")):
        read = yield from if_reachable(namespace, recent_dead_letters(namespace.queue(queue)))
        unread, newest = read or (0, [])
        letters += [task for task in newest if is_reported(task) and pattern_of(task) not in NO_FAILURES]
        partly_read.update([queue] if unread else [])
    ids = {task.id for task in letters}
    exceptions: defaultdict[tuple[str, str], Counter[str]] = defaultdict(Counter)
    for task in letters:
        is_poison = task.crashes and (task.queue, task.kind) in poison
        if not is_poison and ids.isdisjoint(_SUBTASK.findall(task.last_err)):
            exceptions[task.queue, task.kind][exception_in(task.last_err)] += 1
    return [
        Alert(
            "new-dead-letters",
            queue,
            kind,
            count=types.total(),
            is_estimate=queue in partly_read,
            exception=types.most_common(1)[0][0],
        )
        for (queue, kind), types in exceptions.items()
    ]


def exception_in(error: str) -> str:
    """The type of the exception with which an error begins; empty if it may begin with anything else.

    The error of `SkipRetry`, or of a handler in Go, is only the application's text.
    """
    name = error.partition(": ")[0]
    built_in = getattr(builtins, name, None)
    is_type = isinstance(built_in, type) and issubclass(built_in, BaseException)
    return name if is_type or _QUALIFIED_TYPE.fullmatch(name) else ""
