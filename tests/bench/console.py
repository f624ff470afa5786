#!/usr/bin/env python3
"""What the console costs: how long its pages take with many tasks, and what tasks cost while one looks at it.

    python -m tests.bench.console pages [--tasks N] [--letters N] [--rounds N]
    python -m tests.bench.console cost [--tasks N] [--pairs N]

pages   with a million delayed tasks and 100,000 dead letters: how long each page takes, the CPU time of
        server and web process for it, commands over 20 ms, and commands that read without a limit. Exits 1 if
        a page took over 300 ms (the median), or if there was any such command.
cost    CPU time of server and workers for 1,000 tasks: by turns with a browser that shows the overview, and
        with a daemon that has no console. Exits 1 if it grows by more than 3 % (the median of the pairs).
"""

import argparse
import itertools
import shutil
import sys
import tempfile
import threading
import time
import urllib.request
from pathlib import Path
from statistics import median

import psutil

from chronosd import Inspector
from chronosd.broker.keys import Namespace
from chronosd.broker.message import Message, encode
from chronosd.cli.bench.harness import NAMESPACE, PAD, QUEUE, Harness, cpu_s, payload, worker_pids
from chronosd.ipc.control_client import ControlClient
from chronosd.task import State
from tests.support.servers.monitor import Monitor, unbounded
from tests.support.servers.plain_client import connect

CONSOLE = {"http": {"listen": "127.0.0.1:0", "console": True}, "control_socket": "control.sock"}
LETTERS, LATER = "letters", "later"
SLOW_US = 20_000
MAX_MS = 300
MAX_GROWTH = 1.03
EVERY_S = 2.0
"""How often a browser fetches a page that it shows."""

ERRORS = (
    "SMTPServerDisconnected: smtp-{n}.example.net closed the connection",
    "TimeoutError: no answer from 10.0.0.{n} within 30 s",
    "HTTPStatusError: 404 Not Found for /orders/{n}",
    "KeyError: 'customer {n}'",
    "ValidationError: 1 validation error for Order: total must be positive (got -{n})",
)

PAGES = (
    "",
    "?hours=168",
    "dead",
    "active",
    "schedules",
    "actions",
    f"queues/{LATER}?state=scheduled",
    f"queues/{LATER}?state=scheduled&after=900000_900000",
    f"queues/{LATER}?state=scheduled&text=nowhere",
    f"queues/{LETTERS}?state=archived",
    f"queues/{LETTERS}?state=archived&kind=mail%3Asend&text=example.net",
    f"queues/{QUEUE}?state=pending",
    f"tasks/{LETTERS}/letter-17",
    "find?q=letter-17",
    "find?q=nowhere",
)


class Browser:
    """Logged in to the console of a daemon."""

    def __init__(self, config: Path) -> None:
        link: str = ControlClient.find(str(config)).demand("console", user="bench")["link"]
        self._open = urllib.request.build_opener(urllib.request.HTTPCookieProcessor()).open
        with self._open(link, timeout=60) as page:
            self.home = page.url.rpartition("/")[0] + "/"

    def get(self, path: str) -> bytes:
        """The content of a page."""
        with self._open(self.home + path, timeout=60) as page:
            content: bytes = page.read()
        return content


def pages(harness: Harness, args: argparse.Namespace) -> bool:
    """Fetches every page some times, and looks at what the server is asked meanwhile."""
    _fill(harness, args.tasks, args.letters)
    queues = dict.fromkeys((QUEUE, LETTERS, LATER), 1)
    with (
        harness.daemon(workers=1, concurrency=1, queues=queues, **CONSOLE) as daemon,
        connect(harness.server.url) as redis,
    ):
        redis.config_set("slowlog-log-slower-than", SLOW_US)
        redis.slowlog_reset()
        browser = Browser(harness.folder / "daemon" / "chronos.yaml")
        pids = [harness.server.pid or 0, _web_pid(daemon.pid)]
        took: dict[str, list[float]] = {path: [] for path in PAGES}
        used: dict[str, list[float]] = {path: [] for path in PAGES}
        for path in itertools.chain(*[PAGES] * args.rounds):
            cpu, began = cpu_s(pids), time.monotonic()
            browser.get(path)
            took[path].append(1000 * (time.monotonic() - began))
            used[path].append(1000 * (cpu_s(pids) - cpu))
        slow = [(one["duration"] // 1000, one["command"][:100]) for one in redis.slowlog_get(128)]
        with Monitor(
            harness.socket_path
        ) as seen:  # by itself, because it makes the server several times slower
            for path in PAGES:
                browser.get(path)
    print(f"{'ms':>6} {'first':>6} {'most':>6} {'cpu':>6}  page")
    for path in PAGES:
        first, *rest = took[path]
        print(f"{median(rest):6.0f} {first:6.0f} {max(rest):6.0f} {median(used[path]):6.0f}  /{path}")
    greedy = {tuple(words[:6]) for words in seen.commands if unbounded(words)}
    print(f"over {SLOW_US // 1000} ms: {slow}\nwithout a limit: {greedy}")
    return not slow and not greedy and all(median(some[1:]) < MAX_MS for some in took.values())


def _fill(harness: Harness, tasks: int, letters: int) -> None:
    """Delayed tasks, dead letters of a few reasons, and tasks that wait because their queue is paused."""
    options = {"queue": LATER, "delay": "1d"}
    harness.client.enqueue_many(("bench:async", payload(i), options) for i in range(tasks))
    with Inspector(harness.server.url, namespace=NAMESPACE) as inspector:
        inspector.pause(QUEUE)
    harness.fill(letters, "bench:async")
    queue, now = Namespace(NAMESPACE).queue(LETTERS), time.time()
    with connect(harness.server.url) as redis:
        redis.sadd(f"{NAMESPACE}:queues", LETTERS)
        for start in range(0, letters, 1000):
            lines = redis.pipeline(transaction=False)
            for i in range(start, min(start + 1000, letters)):
                error = ERRORS[i % len(ERRORS)].format(n=i)
                args = b'{"to":"user%d@example.com","pad":"%s"}' % (i, PAD.encode())
                message = Message(f"letter-{i}", "mail:send", LETTERS, args, last_err=error)
                stored = {"msg": encode(message, State.ARCHIVED), "state": int(State.ARCHIVED)}
                lines.hset(queue.task(message.id), mapping=stored)
                lines.zadd(queue.archived, {message.id: now - letters + i})
            lines.execute()


def _web_pid(daemon: int) -> int:
    """The process that serves the console."""
    children = psutil.Process(daemon).children()
    return next(one.pid for one in children if " ".join(one.cmdline()).startswith("chronosd: web"))


def cost(harness: Harness, args: argparse.Namespace) -> bool:
    """Measures by turns, so that whatever else the machine does concerns both alike."""
    found: dict[bool, list[float]] = {False: [], True: []}
    for number in range(2 * args.pairs):
        is_open = (number + number // 2) % 2 == 1  # which one of a pair is first changes too
        found[is_open].append(_ms_for_1000(harness, args.tasks, is_open))
        print(f"CPU ms {'with' if is_open else 'without'} a console: {found[is_open][-1]:.1f}", flush=True)
    ratios = [with_ / without for without, with_ in zip(found[False], found[True], strict=True)]
    print(f"medians: {median(found[False]):.1f} without a console, {median(found[True]):.1f} with one")
    print(
        f"with / without, by pairs: {' '.join(f'{one:.3f}' for one in ratios)}; median {median(ratios):.3f}"
    )
    return median(ratios) < MAX_GROWTH


def _ms_for_1000(harness: Harness, tasks: int, is_open: bool) -> float:
    """CPU milliseconds of server and workers for 1,000 tasks."""
    harness.clear(tasks)
    harness.fill(tasks, "bench:async")
    over = threading.Event()
    with harness.daemon(workers=2, concurrency=64, **(CONSOLE if is_open else {})) as daemon:
        harness.wait_done(daemon, tasks // 50, tasks, 0.002)
        if is_open:
            threading.Thread(target=_look, args=(harness.folder / "daemon" / "chronos.yaml", over)).start()
        pids = [harness.server.pid or 0, *worker_pids(daemon.pid)]
        before, cpu = harness.tally.done(tasks), cpu_s(pids)
        harness.wait_done(daemon, tasks, tasks, 0.05)
        used, done = cpu_s(pids) - cpu, harness.tally.done(tasks) - before
        over.set()
    return 1e6 * used / done


def _look(config: Path, over: threading.Event) -> None:
    """What a browser does that shows the overview."""
    browser = Browser(config)
    while not over.wait(EVERY_S):
        browser.get("")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("what", choices=("pages", "cost"))
    parser.add_argument("--tasks", type=int, help="default: a million; 100,000 for cost")
    parser.add_argument("--letters", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--pairs", type=int, default=5)
    args = parser.parse_args()
    args.tasks = args.tasks or (1_000_000 if args.what == "pages" else 100_000)
    folder = Path(tempfile.mkdtemp(prefix="chronosd-console-"))
    try:
        with Harness(folder) as harness:
            return 0 if (pages if args.what == "pages" else cost)(harness, args) else 1
    finally:
        shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    sys.exit(main())
