"""Measures how much of a provider's limit in tokens two daemons use: ``python -m tests.bench.tokens``.

A mock provider allows 120,000 tokens in any sliding minute, and refuses a request that would exceed that.
Three tenants have backlogs of tasks with 50 to 2,000 tokens, and the limit is configured as the manual says:
118,000/m. After a minute, five tasks with a higher priority arrive. Four set-ups run side by side for 150
seconds: one server, a cluster, six kills of a worker during a request, and the limit as that of a single key.
"""

import os
import random
import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

from chronosd import Client
from tests.bench.workflow_latency import own_server
from tests.support.daemons.daemon import Daemon
from tests.support.servers.cluster import Cluster
from tests.support.waiting import wait_until

LIMIT, LARGEST, SECONDS = 120_000, 2000, 150
HANDLERS = """
import os, urllib.error, urllib.request
from chronosd import RateLimited, current_task, handler

@handler("ask", cost=lambda tokens: tokens)
def ask(tenant: str, tokens: int) -> None:
    task = current_task()
    path = f"/{task.id}/{tenant}/{task.priority}/{tokens}/{os.getpid()}"
    try:
        urllib.request.urlopen(os.environ["PROVIDER"] + path).read()
    except urllib.error.HTTPError:
        raise RateLimited(1)
"""


class Request(NamedTuple):
    at: float
    task_id: str
    tenant: str
    priority: int
    tokens: int
    pid: int


class Provider(ThreadingHTTPServer):
    def __init__(self, limit):
        super().__init__(("127.0.0.1", 0), Completion)
        self.limit, self.accepted, self.refused, self.lock = limit, [], 0, threading.Lock()

    def used(self, until):
        return sum(request.tokens for request in self.accepted if until - 60 < request.at <= until)


class Completion(BaseHTTPRequestHandler):
    def do_GET(self):
        _, task_id, tenant, *numbers = self.path.split("/")
        with self.server.lock:
            request = Request(time.monotonic(), task_id, tenant, *map(int, numbers))
            is_refused = self.server.used(request.at) + request.tokens > self.server.limit
            self.server.refused += is_refused
            if not is_refused:
                self.server.accepted.append(request)
        time.sleep(0 if is_refused else 1)
        self.send_response(429 if is_refused else 200)
        self.end_headers()

    def log_message(self, *_):
        pass


@contextmanager
def deployment(name, folder, url, queues, *, limit=LIMIT, **settings):
    """Yields a provider that allows ``limit`` tokens in a minute, two daemons that call it, and a client."""
    config = {"handlers": ["handlers"], "queues": queues, "log": {"level": "warning"}, **settings}
    with ExitStack() as stack:
        provider = stack.enter_context(Provider(limit))
        provider.handle_error = lambda *_: None  # a killed worker closes its connections
        threading.Thread(target=provider.serve_forever).start()
        stack.callback(provider.shutdown)
        env = {"PROVIDER": f"http://127.0.0.1:{provider.server_port}", "no_proxy": "*"}
        options = {"redis_url": url, "namespace": name, "config": config, "handlers": HANDLERS, "env": env}
        daemons = [stack.enter_context(Daemon(folder / f"{name}{n}", **options)).start() for n in range(2)]
        yield provider, daemons, stack.enter_context(Client(url, namespace=name, timeout=60))


def kill_next_caller(provider, daemons):
    """Kills a worker during its request."""
    known = len(provider.accepted)
    pid = wait_until(lambda: provider.accepted[known:])[-1].pid
    assert any(pid in daemon.worker_pids() for daemon in daemons)
    os.kill(pid, signal.SIGKILL)


def measure(name, folder, url, *, is_per_key=False, kills=0):
    rate, sizes = {"rate_limit": f"{LIMIT - LARGEST}/m"}, random.Random(name)
    queues = {"default": {"per_key": rate} if is_per_key else rate}

    def task(tenant, **options):
        tokens = sizes.choice([50, 200, 500, 1000, LARGEST])
        options |= {"key": "account" if is_per_key else tenant, "cost": tokens}
        return "ask", {"tenant": tenant, "tokens": tokens}, options

    with deployment(name, folder, url, queues, workers=2, concurrency="auto") as (provider, daemons, client):
        client.enqueue_many([task(tenant) for tenant in "abc" for _ in range(300)])
        began, urgent_at = time.monotonic(), 0.0
        for second in range(SECONDS):
            time.sleep(max(began + second + 1 - time.monotonic(), 0))
            if second == 60:
                client.enqueue_many([task("urgent", priority=5) for _ in range(5)])
                urgent_at = time.monotonic()
            if second % 20 == 10 and second // 20 < kills:
                kill_next_caller(provider, daemons)
        return report(name, provider, began, urgent_at)


def report(name, provider, began, urgent_at):
    requests = list(provider.accepted)
    shares = [provider.used(began + second) / LIMIT for second in range(61, SECONDS)]
    peak = max(provider.used(request.at) for request in requests) / LIMIT
    repeated = len(requests) - len({request.task_id for request in requests})
    later = [request for request in requests if request.at > urgent_at]
    ahead = max(n for n, request in enumerate(later, 1) if request.priority) - 5
    tenants = [request.tenant for request in requests if not request.priority]
    return (
        f"{name}: {len(requests)} requests, {provider.refused} refused, {repeated} repeated;"
        f" a sliding minute used {sum(shares) / len(shares):.1%} on average, and at most {peak:.1%};"
        f" starts by tenant {dict(Counter(tenants))};"
        f" {ahead} tasks started before the last urgent one"
    )


def main():
    with own_server() as (folder, url), Cluster(folder) as cluster, ThreadPoolExecutor() as threads:
        runs = [
            threads.submit(measure, "server", folder, url),
            threads.submit(measure, "cluster", folder, cluster.url),
            threads.submit(measure, "killed", folder, url, kills=6),
            threads.submit(measure, "one_key", folder, url, is_per_key=True),
        ]
        print(*(run.result() for run in runs), sep="\n")


if __name__ == "__main__":
    main()
