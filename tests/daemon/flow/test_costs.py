"""Costs with real daemons. ``tests.bench.tokens`` measures how much of a provider's limit they use."""

import os
import signal

import pytest

from chronosd import Client
from tests.support.waiting import LONG_S, wait_until

HANDLERS = """
from chronosd import current_task, handler
from tests.support.apps.ledger import Ledger

ledger = Ledger.of_environment()

@handler("ask", retention="1h", cost=lambda tokens: tokens)
def ask(tokens: int) -> None:
    ledger.write("start", current_task().id, note=str(tokens))
"""
RATE = {"rate_limit": "600000/m"}
BURST = RATE | {"burst": 3000}
SIZES = [50, 2000, 200, 1000, 500] * 8


@pytest.mark.parametrize(
    ("is_cluster", "settings"),
    [(False, RATE), (False, {"per_key": BURST}), (True, BURST)],
    ids=["queue", "key with a burst", "cluster with a burst"],
)
def test_two_daemons_never_get_ahead_of_a_limit_in_tokens_although_a_worker_is_killed(
    daemon, request, redis_url, namespace, is_cluster, settings
):
    url = request.getfixturevalue("cluster").url if is_cluster else redis_url
    config = {"handlers": ["handlers"], "queues": {"default": settings}}
    daemons = [daemon(redis_url=url, handlers=HANDLERS, config=config).start() for _ in range(2)]

    def starts():
        return sorted(
            (entry for one in daemons for entry in one.ledger.entries()), key=lambda entry: entry.at_ns
        )

    with Client(url, namespace=namespace, timeout=LONG_S) as client:
        daemons[0].ledger.write("began", "test", note="0")
        tasks = client.enqueue_many([("ask", {"tokens": n}, {"key": "acme", "cost": n}) for n in SIZES])
        os.kill(wait_until(lambda: starts()[5:])[0].pid, signal.SIGKILL)
        for task in tasks:
            client.result(task, timeout=LONG_S)
    began, *entries = starts()
    used, ahead = 0, max(SIZES) if settings == RATE else BURST["burst"]
    for entry in entries:
        used += int(entry.note)
        # 10,000 tokens a second, a quarter of a second ahead, and the burst or else one task
        assert used <= 10_000 * ((entry.at_ns - began.at_ns) / 1e9 + 0.25) + ahead
    assert used >= sum(SIZES)
    assert not any(one.maintenance_errors() for one in daemons)
