"""Finds a server that answers, for a process that must not wait for that itself."""

from __future__ import annotations

import time
from contextlib import closing, suppress

from chronosd.broker.commands import redis_command
from chronosd.broker.connection.addresses import ResolvedAddress, look_up
from chronosd.broker.connection.sentinel import FRESH_S, PrimaryTracker
from chronosd.broker.connection.sync_cluster import SyncClusterRunner
from chronosd.broker.connection.sync_runner import SyncRunner
from chronosd.broker.connection.target import Password, Service, no_answer, parse
from chronosd.errors import BrokerError


def probe(url: str, password: Password, timeout_s: float) -> ResolvedAddress | None:
    """Asks the sentinels if there are any, looks the host up, connects, logs in and sends PING.

    Returns where the server answered; None for a unix socket and for a cluster, of which any node may answer.
    Raises BrokerError, ConfigError.
    """
    target = parse(url, password)
    until = time.monotonic() + timeout_s
    if target.is_cluster:
        cluster = SyncClusterRunner(url, password, timeout_s=timeout_s)
        cluster.run(redis_command("PING"))
        cluster.close()
        return None
    addresses: list[ResolvedAddress | None] = [None]
    if not target.path:
        host, port = target.host, target.port
        if target.service is not None:
            with closing(PrimaryTracker(target.service)) as tracker:
                host, port = tracker.primary(until)
        try:
            addresses = [
                ResolvedAddress(host, port, numeric)
                for numeric in look_up(host, port, until - time.monotonic())
            ]
        except OSError as error:
            raise no_answer(error, target) from None
    failure: BrokerError = no_answer(OSError("no address"), target)
    for left in range(len(addresses), 0, -1):
        address = addresses[-left]
        timeout_s = (until - time.monotonic()) / left  # a silent address leaves the others their share
        runner = SyncRunner(url, password, timeout_s=timeout_s, resolved_address=address)
        try:
            runner.run(redis_command("PING"))
            return address
        except BrokerError as error:
            failure = error
        finally:
            runner.close()
    raise failure


def wait_for_failover(service: Service, address: ResolvedAddress, timeout_s: float) -> None:
    """Returns when the sentinels name another server. The timeout is for asking them once."""
    with closing(PrimaryTracker(service)) as tracker:
        while True:
            with suppress(BrokerError):
                if tracker.primary(time.monotonic() + timeout_s) != (address.host, address.port):
                    return
            time.sleep(FRESH_S)
