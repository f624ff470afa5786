"""One pass of one daemon."""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Literal

from pydantic import TypeAdapter

from chronosd.broker.admin.daemons import Daemon
from chronosd.broker.admin.partial import if_reachable
from chronosd.config.alerts import check_urls, key_of
from chronosd.config.schema import AlertsConfig
from chronosd.errors import BrokerError, BrokerRefused, ConfigError
from chronosd.handlers.loading.credentials import password_of
from chronosd.inspector.alerts.delivery import MAX_LINES, deliver
from chronosd.inspector.alerts.ledger import Alert, Ledger
from chronosd.inspector.alerts.message import OUTAGE, REFUSAL, compose
from chronosd.inspector.alerts.selection import own_alerts, shared_alerts, unread_alerts
from chronosd.inspector.alerts.store import Shared, forget_daemons, store_ledger, take_alerts
from chronosd.inspector.doctor.daemon import Entry as StreamEntry
from chronosd.inspector.doctor.finding import Expected
from chronosd.inspector.hosts import with_vanished
from chronosd.inspector.inspector import Inspector
from chronosd.ipc.alerts import PASS_S, PassReport, PassSpec
from chronosd.ipc.control_client import DaemonStatus

DEPUTY_S = 900.0
"""How long an outage of Redis lasts before the deputy reports it too."""

_ROUND_TRIP_S = 3.0


@dataclass(slots=True)
class _Memory:
    """What a daemon remembers from one pass to the next."""

    role: Literal["sender", "deputy", "other"] = "sender"
    """As of the last pass with Redis. Before the first, a second message is better than none."""
    outage_since: float | None = None
    outage: Ledger = field(default_factory=Ledger)
    untold: list[int] = field(default_factory=list)
    """`Ledger.untold` of the shared ledger, as of the last pass with Redis."""
    has_valid_urls: bool = False


def run_pass(spec: PassSpec) -> PassReport:
    """Looks for problems, and sends the messages that are due. Raises ConfigError without Apprise."""
    assert spec.config.alerts is not None
    return _Pass(spec, spec.config.alerts).run()


class _Pass:
    def __init__(self, spec: PassSpec, alerts: AlertsConfig) -> None:
        self._spec, self._config, self._alerts = spec, spec.config, alerts
        self._memory = TypeAdapter(_Memory).validate_python(spec.memory)
        # through JSON, as from the control socket
        self._measures = DaemonStatus(json.loads(json.dumps(spec.measures)))
        self._name: str = spec.measures["name"]
        self._lease_s = alerts.every + 2 * PASS_S
        """Outlasts a pass that hangs, and the wait for the next."""
        self._sent: list[str] = []

    def run(self) -> PassReport:
        memory, code = self._memory, OUTAGE
        try:
            with self._connect() as inspector:
                self._use_redis(inspector)
            memory.outage_since = None
        except BrokerError as failure:
            memory.outage_since = memory.outage_since or time.time()
            code = REFUSAL if isinstance(failure, BrokerRefused) else OUTAGE
        self._report_outage(code, time.time())
        error = self._url_problem() or self._delivery_problem()
        return PassReport(asdict(memory), list(dict.fromkeys(self._sent)), error)

    def _connect(self) -> Inspector:
        config = self._config
        return Inspector(
            self._spec.redis_url,
            namespace=config.namespace,
            password=password_of(config),
            timeout=_ROUND_TRIP_S,
        )

    def _use_redis(self, inspector: Inspector) -> None:
        """Stores this daemon's own problems. The sender also reports all problems. Raises BrokerError."""
        runner, namespace, name = inspector.core.sender.runner, inspector.core.namespace, self._name
        daemons = runner.drive(if_reachable(namespace, with_vanished(namespace))) or ()
        running = [daemon.name for daemon in daemons if daemon.state != "vanished"]
        own = own_alerts(self._measures, lambda entries: _names_if_reachable(inspector, entries))
        shared = runner.run(take_alerts(namespace, name, own, self._lease_s, running))
        gone = self._gone(shared, running)
        shared.daemons = {daemon: seen for daemon, seen in shared.daemons.items() if daemon not in gone}
        if name == shared.sender:
            self._memory.role = "sender"
            if gone:
                runner.run(forget_daemons(namespace, gone))
            self._report(inspector, shared, daemons)
        else:
            self._memory.role = "deputy" if name == shared.deputy else "other"
        self._memory.untold = sorted(shared.ledger.untold)

    def _gone(self, shared: Shared, running: Sequence[str]) -> list[str]:
        """The daemons in the hash that have ended, or no longer have alerts."""
        knows_daemons = self._name in running  # after an outage, they first have to reconnect
        return [
            name
            for name, (at, _) in shared.daemons.items()
            if shared.now - at > self._lease_s or (knows_daemons and name not in running)
        ]

    def _report(self, inspector: Inspector, shared: Shared, daemons: Sequence[Daemon]) -> None:
        """Sends the news, and only then stores the ledger: a crash may repeat a message, but loses none."""
        runner, namespace = inspector.core.sender.runner, inspector.core.namespace
        expected = Expected.of(self._config)
        findings = inspector.examine(expected=expected).findings
        alerts = runner.drive(shared_alerts(namespace, findings, daemons, expected, shared.now))
        alerts += runner.drive(unread_alerts(namespace, shared.ledger, alerts))
        sightings = [(alert, at) for at, own in shared.daemons.values() for alert in own]
        sightings += [(alert, shared.now) for alert in alerts]
        is_partial = any(finding.code == "redis-unavailable" for finding in findings)
        shared.ledger.advance(sightings, shared.now, len(self._alerts.to), is_partial=is_partial)
        self._tell(shared.ledger)
        runner.run(store_ledger(namespace, shared.ledger))

    def _report_outage(self, code: str, now: float) -> None:
        memory, since = self._memory, self._memory.outage_since
        is_ours = memory.role == "sender" or (memory.role == "deputy" and now - (since or now) >= DEPUTY_S)
        sightings = [(Alert(code), now)] if since and is_ours else []
        memory.outage.advance(sightings, now, len(self._alerts.to), is_partial=bool(since))
        self._tell(memory.outage)

    def _tell(self, ledger: Ledger) -> None:
        if messages := {url: compose(self._config, ledger.news_for(url)) for url in ledger.untold}:
            accepted = messages.keys() - deliver(self._config, messages).keys()
            ledger.note_told(accepted)
            self._sent += next((messages[url].lines[:MAX_LINES] for url in accepted), [])

    def _url_problem(self) -> str:
        """A daemon may start without ``check``. A reload checks the URLs itself."""
        try:
            if not self._memory.has_valid_urls:
                check_urls(self._config)
        except ConfigError as error:
            return error.problems[0]
        self._memory.has_valid_urls = True
        return ""

    def _delivery_problem(self) -> str:
        keys = [key_of(url) for url in sorted({*self._memory.untold, *self._memory.outage.untold})]
        return f"{' and '.join(keys)} did not accept a message, which will be sent again" if keys else ""


def _names_if_reachable(
    inspector: Inspector, entries: Iterable[StreamEntry]
) -> Mapping[StreamEntry, tuple[str, str]]:
    try:
        return inspector.name_entries(entries)
    except BrokerError:  # on a cluster, only that queue's node may be down
        return {}
