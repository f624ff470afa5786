"""Chooses the findings that are worth a message, and turns them into alerts.

A finding's text may quote the application, so an alert takes only its code, its names and its count.
"""

from __future__ import annotations

import builtins
import re
import sys
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from importlib.machinery import PathFinder
from importlib.util import find_spec

from chronosd.broker.admin.daemons import Daemon
from chronosd.broker.admin.facts import ListedTask
from chronosd.broker.admin.inspect import queue_stats
from chronosd.broker.admin.partial import if_reachable
from chronosd.broker.commands import Operation, redis_command, send_all
from chronosd.broker.keys import Namespace
from chronosd.inspector.alerts.ledger import Alert, Ledger
from chronosd.inspector.doctor.daemon import NameOf, daemon_findings
from chronosd.inspector.doctor.finding import Expected, Finding, without_held_backlogs
from chronosd.inspector.doctor.hosts import check_hosts
from chronosd.inspector.doctor.tasks import MANY_FAILURES, is_reported, is_unread_failure, recent_dead_letters
from chronosd.inspector.reasons import NO_FAILURES, pattern_of
from chronosd.ipc.control_client import DaemonStatus

_WARNINGS = {
    "behind",
    "daemon-vanished",
    "diverged-replays",
    "failed-after-work",
    "memory",
    "poison",
    "pool-not-running",
    "reload-failed",
    "retrying",
}
"""The warnings that are reported, besides dead letters and all errors."""
_IN_REDIS = {"workers-missing", "reload-failed"}
"""A daemon's problems that `check_hosts` finds too, even if that daemon has no alerts."""
_OF_BACKLOG = {"behind", "late", "no-group", "unserved"}
"""These are reported once a task has waited for ``wait``."""
_IGNORED = {"blocking", "recycling-waits", "reload-waits"}
"""Errors that need not delay any task now. If they do, a blocked loop or a backlog is reported."""

_SUBTASK = re.compile(r"\btask ([0-9a-f-]{36}:\S+) failed: ")
"""How the error of a parent names its failed subtask."""
_QUALIFIED_TYPE = re.compile(
    r"[a-z_]\w{0,39}\.(?:(?:\w{1,40}|<locals>)\.){0,6}(?:[A-Z][A-Za-z0-9]{1,59}|[a-z]{0,9}error)", re.ASCII
)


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
        if finding.code not in _OF_BACKLOG or (yield from _exceeds_wait(namespace, finding, expected, now)):
            alerts += _alerts_of(finding)
    alerts += yield from _dead_letters(namespace, findings)
    pythonpath = expected.config.pythonpath if expected.config else ()
    return [
        alert if is_in_a_module(alert.exception, pythonpath) else replace(alert, exception="")
        for alert in _merged(alerts)
    ]


def unread_alerts(namespace: Namespace, ledger: Ledger, found: Iterable[Alert]) -> Operation[list[Alert]]:
    """The current problems that were not ``found`` only because other tasks have displaced theirs from
    doctor's sample. Raises BrokerError."""
    names = {alert.name for alert in found}
    unread = []
    for entry in ledger.entries:
        alert = entry.alert
        if alert.sample and entry.news != "Ended" and alert.name not in names:
            lasts = is_unread_failure(namespace.queue(alert.queue), alert.sample)
            unread += [alert] if (yield from if_reachable(namespace, lasts)) else []
    return unread


def _exceeds_wait(namespace: Namespace, finding: Finding, expected: Expected, now: float) -> Operation[bool]:
    """Doctor reports a queue sooner if no worker serves it, or if one kind holds its slots."""
    queue, wait_s = namespace.queue(finding.queue), expected.wait_s(finding.queue)
    if wait_s is None:
        return False
    if finding.code == "late":
        keys = queue.scheduled, queue.retry
        due = [redis_command("ZCOUNT", key, "-inf", now - wait_s, parse=int) for key in keys]
        return any((yield from if_reachable(namespace, send_all(due))) or ())
    stats = yield from if_reachable(namespace, queue_stats(queue))
    return stats is not None and (stats.oldest_pending_s or 0.0) > wait_s


def _is_worth_a_message(finding: Finding) -> bool:
    if finding.code == "failing":  # a warning for Celery's tasks, which also raise an error to poll
        return finding.is_error or finding.count >= MANY_FAILURES
    return finding.code not in _IGNORED and (finding.is_error or finding.code in _WARNINGS)


def _alerts_of(finding: Finding) -> Iterator[Alert]:
    if not _is_worth_a_message(finding):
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
        sample=finding.sample or finding.task_id,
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
    by_kind: defaultdict[tuple[str, str], list[ListedTask]] = defaultdict(list)
    for task in letters:
        is_poison = task.crashes and (task.queue, task.kind) in poison
        if not is_poison and ids.isdisjoint(_SUBTASK.findall(task.last_err)):
            by_kind[task.queue, task.kind].append(task)
    return [
        Alert(
            "new-dead-letters",
            queue,
            kind,
            count=len(tasks),
            is_estimate=queue in partly_read,
            exception=Counter(exception_in(task.last_err) for task in tasks).most_common(1)[0][0],
            sample=tasks[0].id,
        )
        for (queue, kind), tasks in by_kind.items()
    ]


def exception_in(error: str) -> str:
    """The type of the exception with which an error begins; empty if it may begin with anything else.

    The error of `SkipRetry`, or of a handler in Go, is only the application's text.
    """
    name = error.partition(": ")[0]
    built_in = getattr(builtins, name, None)
    is_type = isinstance(built_in, type) and issubclass(built_in, BaseException)
    return name if is_type or _QUALIFIED_TYPE.fullmatch(name) else ""


def is_in_a_module(exception: str, pythonpath: Sequence[str]) -> bool:
    """False for text that only looks like a qualified type, such as ``anna.Schmidt``. Imports nothing."""
    package, is_qualified, _ = exception.partition(".")
    if not is_qualified or package in sys.modules:
        return True
    return bool(find_spec(package) or PathFinder.find_spec(package, pythonpath))
