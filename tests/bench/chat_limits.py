"""Checks that limits in tokens suit chat: ``python -m tests.bench.chat_limits``. Fails if a bound is broken.

Three set-ups run side by side for 130 seconds on one cluster. Each has two daemons, and the mock provider of
``tokens``, which records when each request arrives. A wait lasts from before ``enqueue`` to that arrival.

shares    Two busy tenants share 110,000 tokens a minute with a burst of 10,000. Their tasks have 200 and
          2,000 tokens. A worker is killed during a request three times. The provider refuses a request that
          would bring a sliding minute above the limit plus the burst.
shared    A batch of tasks with 2,000 tokens saturates the same limit. Calls of 50 tokens arrive at random
          moments, each from an idle tenant, or from the batch's tenant with priority 100.
tenants   Each tenant has that limit. The batch saturates its own, and the idle tenants' calls have 5,000
          tokens. Before that, two cases run at 30,000 tokens a minute, with and without a burst: three calls
          of 5,000 tokens, and 50 tokens with priority 100 after a task of 20,000.

A call cannot start before the rate has saved its cost: 27 ms for 50 tokens, or 100 ms at the lower rate.
The controls are calls in a queue without limits. If they take long too, the machine is too busy.
"""

import math
import random
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from tests.bench.tokens import deployment, kill_next_caller
from tests.support.servers.cluster import Cluster
from tests.support.waiting import wait_until

RATE, BURST, SECONDS = 110_000, 10_000, 130
LIMITS = {"rate_limit": f"{RATE}/m", "burst": BURST}
SETTINGS = {"workers": 1, "concurrency": 16}
PROMPT_MS = 100


class Figure(NamedTuple):
    name: str
    value: float
    least: float = -math.inf
    most: float = math.inf

    @property
    def is_broken(self):
        return not self.least <= self.value <= self.most

    def __str__(self):
        bounds = {"at least": self.least, "at most": self.most}
        notes = [f"{word} {bound:,}" for word, bound in bounds.items() if math.isfinite(bound)]
        return "; ".join([f"{self.name}: {round(self.value, 1):,}", *notes, *["BROKEN"] * self.is_broken])


def call(tenant, tokens, **options):
    return "ask", {"tenant": tenant, "tokens": tokens}, {"key": tenant, "cost": tokens, **options}


def wait_ms(provider, client, *calls):
    """Enqueues the calls, and returns the time until the provider has received them all."""
    began = time.monotonic()
    ids = {task.id for task in client.enqueue_many(calls)}

    def arrivals():
        found = {request.task_id: request.at for request in provider.accepted if request.task_id in ids}
        return len(found) == len(ids) and found.values()

    return (max(wait_until(arrivals)) - began) * 1000


def usage(name, provider, began):
    """The least use leaves out the first minute, which has the burst."""
    fullest = max(provider.used(request.at) for request in provider.accepted)
    emptiest = min(provider.used(began + second) for second in range(61, SECONDS))
    return [
        Figure(f"{name}: refused requests", provider.refused, most=0),
        Figure(f"{name}: tokens in the fullest minute", fullest, most=RATE + BURST),
        Figure(f"{name}: % of the limit in the emptiest minute", 100 * emptiest / RATE, least=97),
    ]


def waits_beside_a_batch(name, provider, client, *, idle_tokens, until):
    chance, idle, urgent, plain = random.Random(name), [], [], []

    def wait_of(*args, **options):
        time.sleep(chance.uniform(0.3, 1.4))
        return wait_ms(provider, client, call(*args, **options))

    while time.monotonic() < until:
        idle.append(wait_of(f"idle{len(idle)}", idle_tokens))
        urgent.append(wait_of("batch", 50, priority=100))
        plain.append(wait_of("control", 1, queue="plain"))
    for who, waits in {"idle tenants' calls": idle, "urgent calls": urgent, "controls": plain}.items():
        most = math.inf if waits is plain else PROMPT_MS
        yield Figure(f"{name}: median ms of {len(waits)} {who}", statistics.median(waits))
        yield Figure(f"{name}: longest ms of {len(waits)} {who}", max(waits), most=most)


def shares(folder, url):
    with deployment("shares", folder, url, {"default": LIMITS}, limit=RATE + BURST, **SETTINGS) as running:
        provider, daemons, client = running
        client.enqueue_many([call("large", 2000), *[call("small", 200)] * 10] * 100)
        began = time.monotonic()
        for second in (20, 60, 100):
            time.sleep(max(began + second - time.monotonic(), 0))
            kill_next_caller(provider, daemons)
        time.sleep(began + SECONDS - time.monotonic())
    requests = provider.accepted
    large = sum(request.tokens for request in requests if request.tenant == "large")
    share = 100 * large / sum(request.tokens for request in requests)
    return [
        *usage("shares", provider, began),
        Figure("shares: % of the tokens for the large tasks", share, least=45, most=55),
    ]


def shared(folder, url):
    queues = {"default": LIMITS, "plain": 1}
    with deployment("shared", folder, url, queues, limit=RATE + BURST, **SETTINGS) as running:
        provider, _, client = running
        client.enqueue_many([call("batch", 2000)] * 200)
        began = time.monotonic()
        waits = [*waits_beside_a_batch("shared", provider, client, idle_tokens=50, until=began + SECONDS)]
    return [*usage("shared", provider, began), *waits]


def three_calls(provider, client, *, burst):
    tenant = f"three{burst}"
    client.limit_key("default", tenant, rate_limit="30000/m", burst=burst)
    waited = wait_ms(provider, client, *[call(tenant, 5000)] * 3)
    most = PROMPT_MS if burst > 1 else math.inf
    return Figure(f"tenants: ms of three calls of 5,000, burst {burst:,}", waited, most=most)


def urgent_after_large(provider, client, *, burst):
    tenant = f"urgent{burst}"
    client.limit_key("default", tenant, rate_limit="30000/m", burst=burst)
    wait_ms(provider, client, call(tenant, 20_000))
    waited = wait_ms(provider, client, call(tenant, 50, priority=100))
    most = 100 + PROMPT_MS if burst > 1 else math.inf  # its own cost takes 100 ms
    return Figure(f"tenants: ms of 50 urgent tokens after 20,000, burst {burst:,}", waited, most=most)


def tenants(folder, url):
    queues = {"default": {"per_key": LIMITS}, "plain": 1}
    with deployment("tenants", folder, url, queues, limit=math.inf, **SETTINGS) as (provider, _, client):
        client.enqueue_many([call("batch", 2000)] * 200)
        until = time.monotonic() + SECONDS
        return [
            *(three_calls(provider, client, burst=burst) for burst in (1, 15_000)),
            *(urgent_after_large(provider, client, burst=burst) for burst in (1, 20_000)),
            *waits_beside_a_batch("tenants", provider, client, idle_tokens=5000, until=until),
        ]


def main():
    with (
        tempfile.TemporaryDirectory(prefix="chronosd-chat-") as folder,
        Cluster(Path(folder)) as cluster,
        ThreadPoolExecutor() as threads,
    ):
        runs = [threads.submit(set_up, Path(folder), cluster.url) for set_up in (shares, shared, tenants)]
        figures = [figure for run in runs for figure in run.result()]
    print(*figures, sep="\n")
    sys.exit(any(figure.is_broken for figure in figures))


if __name__ == "__main__":
    main()
